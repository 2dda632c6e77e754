//! The reason why a node does not answer.

use super::v1::{Silence, SilenceCause};

impl Silence {
    /// Returns true if the server of the node runs: it has answered, and only its settings or its
    /// state are the reason.
    pub fn is_running(&self) -> bool {
        matches!(self.cause(), SilenceCause::Tls | SilenceCause::ClusterKey | SilenceCause::Error)
    }
}
