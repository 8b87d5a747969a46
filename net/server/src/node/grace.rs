//! Lets the RESP clients of a stopping node leave without an error, after the handover.
//!
//! For `node.stop_grace` the node forwards their requests and redirects cluster clients, while load balancers notice its failing
//! health checks. Then it closes each connection between two requests. Each stage ends as soon as no client needs it, except for
//! a grace period that the operator has set: a slow load balancer may still send new clients to a quiet node.

use std::time::Duration;

use super::Shared;
use super::facts::Facts;
use super::handover::{Sleep, groups, take_census};
use crate::context::census::{Census, Leadership};
use crate::context::stage::Stage;
use crate::io::clock;

/// Limit of the wait for redirected clients to fetch the slot map.
const REDISCOVERY_MAX: Duration = Duration::from_secs(1);
/// Limit of closing, which an unfinished transaction or request can reach.
const CLOSING_MAX: Duration = Duration::from_secs(2);
/// A CPU that takes longer to answer serves no client.
const CENSUS_MAX: Duration = Duration::from_secs(2);

/// `is_handed_over`: the node leads no group. Otherwise its clients have nowhere to go, and there is no grace period.
pub(super) fn run(facts: &Facts, shared: &Shared, is_handed_over: bool, sleep: Sleep<'_>) {
    let stay = |stage: Stage, limit: Duration, is_useful: &dyn Fn(&[Census]) -> bool| {
        shared.stop.enter(stage);
        let until = clock::now().saturating_add(limit);
        let expects_clients = stage == Stage::Redirecting && facts.settings.has_explicit_stop_grace();
        while clock::now() < until && shared.termination.failure().is_none() {
            let census = take_census(facts, shared, sleep, clock::now().saturating_add(CENSUS_MAX)).unwrap_or_default();
            let is_needed = expects_clients || census.iter().any(|cpu| cpu.awaits_clients);
            if !is_needed || !is_useful(&census) {
                break;
            }
        }
    };
    let grace = facts.settings.stop_grace();
    if is_handed_over && !grace.is_zero() {
        // Nodes that stop together lose their leaders. A group that comes here as a last resort serves no other node.
        let goes_on = |census: &[Census]| {
            !shared.stop.skips_grace()
                && !groups(census).any(|group| group.is_led_here)
                && groups(census).any(|group| matches!(group.lead, Leadership::Node { is_reached: true, .. }))
        };
        stay(Stage::Redirecting, grace, &goes_on);
        stay(Stage::Forwarding, REDISCOVERY_MAX, &goes_on);
    }
    stay(Stage::Closing, CLOSING_MAX, &|_| true);
}
