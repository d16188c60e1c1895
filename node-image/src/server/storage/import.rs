//! `import-mode`: a tool copies the data of another server here, and that server decides when keys are gone.

use crate::command::{CommandSpec, Flags};
use crate::keyspace::ExpiryMode;
use crate::server::{ClientKey, Server};

impl Server {
    /// Under `import-mode`, chooses what a master does with expired keys during a client's command. The source of the
    /// import sees them. They are hidden from other clients, and removed only before one of those writes them.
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
