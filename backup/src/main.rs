//! Archives a cluster in an object store, and restores it to any second.
//!
//! [`kv_core::backup`] decides what makes up a moment. This program does the I/O:
//!
//! | module | contents |
//! |---|---|
//! | `store`, `envelope`, `archive` | the object store; compression, checksum and encryption of an object; the objects of a cluster |
//! | `nodes`, `record` | connections to the cluster; streams, marks and snapshots become segments and backups |
//! | `command` | what a command of a stream changes |
//! | `restore`, `drill` | a moment becomes RDB files, which nodes load |
//! | `sites` | the link to another site, which reads the same streams |
//! | `service`, `port`, `state` | `kv-backup run`; its port; what its parts share |

mod archive;
mod cli;
mod command;
mod drill;
mod envelope;
mod error;
mod nodes;
mod port;
mod record;
mod restore;
mod service;
mod sites;
mod state;
mod store;
mod time;

fn main() -> std::process::ExitCode {
    kv_core::commit::set(option_env!("KV_COMMIT"));
    cli::main()
}
