//! What a provider does for a cluster with TLS.

use std::collections::BTreeSet;
use std::future::Future;

use super::SecretValues;
use crate::crd::IssuerRef;
use crate::tls::Order;

/// Stores the certificates of one cluster, and brings them to its nodes.
pub trait TlsProvider: Send + Sync {
    /// Why a call failed. The text names the object that is concerned.
    type TlsError: std::error::Error + Send + Sync + 'static;

    /// The DNS names and IP addresses at which clients reach the cluster.
    fn hosts(&self) -> BTreeSet<String>;

    /// Whether the existing workloads start nodes with TLS.
    fn has_tls(&self) -> bool;

    /// Says whether nodes start with TLS from now on. Nodes that were started the other way become outdated.
    fn start_with_tls(&self, tls: bool);

    /// Reads a Secret that the operator made for this cluster; `None` if there is none.
    ///
    /// # Errors
    /// If it cannot be read.
    fn own_secret(
        &self,
        name: &str,
    ) -> impl Future<Output = Result<Option<SecretValues>, Self::TlsError>> + Send;

    /// Writes such a Secret. Returns false if it no longer has the values `before`, as another operator has written it.
    ///
    /// # Errors
    /// If it cannot be written, or belongs to somebody else.
    fn write_secret(
        &self,
        name: &str,
        values: &SecretValues,
        before: Option<&SecretValues>,
    ) -> impl Future<Output = Result<bool, Self::TlsError>> + Send;

    /// Has a changed Secret reach a node or a proxy soon. Without this call, or if it fails, the Secret arrives later.
    fn hurry(&self, node: &str) -> impl Future<Output = ()> + Send;

    /// Orders a certificate from cert-manager, unless the same order stands.
    ///
    /// # Errors
    /// If there is no cert-manager, if it fails or takes long to issue the certificate, or if it would overwrite somebody else's Secret.
    fn order(
        &self,
        issuer: &IssuerRef,
        order: &Order,
    ) -> impl Future<Output = Result<(), Self::TlsError>> + Send;

    /// Withdraws the order, if there is one.
    ///
    /// # Errors
    /// If it cannot be withdrawn.
    fn withdraw_order(&self) -> impl Future<Output = Result<(), Self::TlsError>> + Send;
}
