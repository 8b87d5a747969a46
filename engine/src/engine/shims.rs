//! Other names for [`Engine::new`].

use super::Engine;
use crate::base::ids::ReplicaId;
use crate::config::{GroupConfig, Settings};

#[doc(hidden)]
impl Engine {
    #[must_use]
    pub fn for_node(settings: Settings, me: ReplicaId, groups: Vec<GroupConfig>) -> Self {
        Self { is_containing: false, ..Self::new(settings, me, groups) }
    }

    pub fn contain_panics(&mut self) {
        self.is_containing = true;
    }
}
