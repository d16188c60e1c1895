//! `import-mode`: an external tool is copying another server's data to this node, and that server controls
//! key expiry.

use crate::command::{CommandSpec, Flags};
use crate::keyspace::ExpiryMode;
use crate::server::{ClientKey, Server};

impl Server {
    /// Sets how a master in `import-mode` treats expired keys during a command. They remain visible to the
    /// import source. They are hidden from other clients, and deleted only when one of those clients writes
    /// to them.
    #[cold]
    pub(in crate::server) fn adapt_expiry(&mut self, key: ClientKey, spec: &CommandSpec) {
        if !self.keyspace.tuning().imports || self.replication.link().is_some() {
            return;
        }
        if self.clients.get(key).is_some_and(|client| client.import_source) {
            self.keyspace.set_expiry_mode(ExpiryMode::Ignore);
        } else if !spec.flags.contains(Flags::WRITE) {
            self.keyspace.set_expiry_mode(ExpiryMode::Hide);
        }
    }
}
