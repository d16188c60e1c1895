//! The settings of an object store.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// An object store's location and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StoreSettings {
    /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///FOLDER`.
    pub url: String,
    /// Custom endpoint to use instead of the cloud provider's default.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// CA bundle for verifying the endpoint's certificate.
    pub ca_file: Option<PathBuf>,
    /// Directory where the credentials Secret is mounted.
    pub credentials_dir: Option<PathBuf>,
    /// Whether to use the workload identity of the pod or host instead of a Secret.
    pub workload_identity: bool,
    /// Directory where the encryption Secret is mounted. The file `key` is used for encryption; any of the
    /// files can be used for decryption.
    pub keys_dir: Option<PathBuf>,
    // The following fields are omitted unless set, so that an upgrade does not change existing pod templates.
    /// Whether unencrypted objects are accepted even though `keys_dir` is set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_unencrypted: bool,
    /// Whether the name of an S3 bucket is part of the host name instead of the path.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub virtual_hosted_style: bool,
    /// The server-side encryption to request from S3: `AES256`, `aws:kms` or `aws:kms:dsse`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_side_encryption: Option<String>,
    /// The KMS key for server-side encryption.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
}
