//! Active-active and standby tests, using both in-process keyspaces and real nodes with the test acting as the
//! cross-site replicator.

mod conversion;
mod eviction;
mod expiry;
mod flush;
mod large;
mod link;
mod nodes;
mod random;
mod retirement;
mod rules;
mod site;
mod standby;
