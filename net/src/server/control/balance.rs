//! Reports this node's load to the core, and submits the balancer's orders if this node leads the core.
//!
//! The rules are in [`quorate_engine::control::balance`].

use std::time::Duration;

use quorate_engine::control::balance::LoadReport;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::ReplicaId;

use super::messages::ToCore;
use super::{Control, Part};
use crate::server::context::exchange::{Asker, Wanted};

const REPORT_EVERY: Duration = Duration::from_secs(1);
/// An order that could not be submitted in this time is outdated.
const ORDER_VALID_FOR: Duration = Duration::from_secs(1);

impl Control {
    /// Sends the load to every core node, so that a new leader of the core has it already.
    pub(super) fn report_load(&mut self) {
        let Some(from) = self.run else { return };
        if self.now < self.report_load_at || self.shared.feature_version() < FeatureVersion::V2 {
            return;
        }
        self.report_load_at = self.now.saturating_add(REPORT_EVERY);
        let report = self.shared.exchange.load_report();
        self.say_to_core(&ToCore::Load { from, report: report.clone() });
        self.record_load(from, report);
    }

    pub(super) fn record_load(&mut self, from: ReplicaId, report: LoadReport) {
        if let Part::Core(core, _) = &mut self.part {
            core.balancer_mut().record_load(self.now, from, report);
        }
    }

    pub(super) fn take_balance_step(&mut self) -> Option<Wanted> {
        let Part::Core(core, _) = &mut self.part else { return None };
        let operation = core.balance_step(self.now)?;
        Some(Wanted { by: Asker::Control, operation, until: self.now.saturating_add(ORDER_VALID_FOR) })
    }
}
