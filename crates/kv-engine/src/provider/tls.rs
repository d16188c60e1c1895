//! The provider interface for TLS.

use std::collections::BTreeSet;
use std::future::Future;

use kv_api::IssuerRef;

use super::SecretValues;
use crate::certificates::Order;

/// Stores a cluster's certificates and distributes them to its nodes.
pub trait TlsProvider: Send + Sync {
    /// The provider's TLS error type. Its message names the affected object.
    type TlsError: std::error::Error + Send + Sync + 'static;

    /// The DNS names and IP addresses at which clients reach the cluster.
    fn hosts(&self) -> BTreeSet<String>;

    /// Whether the existing workloads start nodes with TLS.
    fn has_tls(&self) -> bool;

    /// Sets whether nodes start with TLS from now on. Nodes started with the other setting become outdated.
    fn start_with_tls(&self, tls: bool);

    /// Reads one of this cluster's operator-generated Secrets, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the Secret cannot be read.
    fn own_secret(
        &self,
        name: &str,
    ) -> impl Future<Output = Result<Option<SecretValues>, Self::TlsError>> + Send;

    /// Writes an operator-generated Secret. Returns false if it no longer matches `before` because another
    /// operator has written it.
    ///
    /// # Errors
    /// Fails if the Secret cannot be written or does not belong to the cluster.
    fn write_secret(
        &self,
        name: &str,
        values: &SecretValues,
        before: Option<&SecretValues>,
    ) -> impl Future<Output = Result<bool, Self::TlsError>> + Send;

    /// Speeds up delivery of a changed Secret to a node or proxy. This is best effort: the Secret arrives
    /// eventually either way.
    fn hurry(&self, node: &str) -> impl Future<Output = ()> + Send;

    /// Requests a certificate from cert-manager, unless an identical request exists.
    ///
    /// # Errors
    /// Fails if cert-manager is not installed, if issuance fails or is overdue, or if it would overwrite
    /// someone else's Secret.
    fn order(
        &self,
        issuer: &IssuerRef,
        order: &Order,
    ) -> impl Future<Output = Result<(), Self::TlsError>> + Send;

    /// Withdraws the certificate request, if there is one.
    ///
    /// # Errors
    /// Fails if the request cannot be withdrawn.
    fn withdraw_order(&self) -> impl Future<Output = Result<(), Self::TlsError>> + Send;
}
