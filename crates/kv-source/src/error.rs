//! Failures of requests to a server.

use std::io;

use kv_archive::Address;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Connect(#[from] kv_wire::blocking::DialError),
    #[error("the connection to {server} failed: {cause}")]
    Io { server: Address, cause: io::Error },
    #[error("{server} refused a request: {message}")]
    Refused { server: Address, message: String },
    #[error("{server} rejected the credentials ({message}): check the user name and password")]
    Authentication { server: Address, message: String },
    #[error("{0} sent an unexpected reply: check that it is a Redis server, and whether it uses TLS")]
    Protocol(Address),
    #[error("the TLS settings for the source cannot be used: {0}")]
    Tls(String),
    #[error(
        "{0} closed the connection: if it requires TLS, enable that; if it is a proxy such as Twemproxy, specify \
         the servers behind it"
    )]
    Closed(Address),
    #[error("{server} is a replica of {master}: specify its master instead")]
    Replica { server: Address, master: String },
    #[error("{0} is a Sentinel: specify the master that it monitors instead")]
    Sentinel(Address),
    #[error("{0} and {1} are the same server: specify it only once")]
    SameServer(Address, Address),
    #[error("the source is migrating slots ({0}): wait for the migration to finish")]
    Resharding(String),
    #[error("no master of the source serves the slots {0}: specify one node of a healthy cluster")]
    UnservedSlots(String),
}
