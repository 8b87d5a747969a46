//! Setters and getters for fields of [`Config`].

use core::time::Duration;

use super::{Config, Settings};

#[doc(hidden)]
impl Settings {
    #[must_use]
    pub fn with_node_defaults(mut self) -> Self {
        let Config { batch_interval, is_lease_adaptive, has_adaptive_copy_rate, .. } = Config::default();
        self.config = Config { batch_interval, is_lease_adaptive, has_adaptive_copy_rate, ..self.config };
        self.with_resending(true)
    }

    #[must_use]
    pub fn with_lazy_followers(mut self, interval: Duration) -> Self {
        self.config.batch_interval = interval;
        self
    }

    #[must_use]
    pub fn with_adaptive_copy_rate(mut self, has_adaptive_copy_rate: bool) -> Self {
        self.config.has_adaptive_copy_rate = has_adaptive_copy_rate;
        self
    }

    #[must_use]
    pub fn with_adaptive_lease(mut self, is_lease_adaptive: bool) -> Self {
        self.config.is_lease_adaptive = is_lease_adaptive;
        self
    }

    #[must_use]
    pub fn with_resending(self, is_resending: bool) -> Self {
        Self { is_resending, ..self }
    }

    pub(crate) fn batch_interval(&self) -> Duration {
        self.batch_interval
    }

    pub(crate) fn has_adaptive_copy_rate(&self) -> bool {
        self.has_adaptive_copy_rate
    }

    #[inline]
    pub(crate) fn is_lease_adaptive(&self) -> bool {
        self.is_lease_adaptive
    }

    #[inline]
    pub(crate) fn is_resending(&self) -> bool {
        self.is_resending
    }
}
