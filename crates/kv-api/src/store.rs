//! Object store and encryption settings, shared by `spec.backup` and `spec.restore`.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::SecretRef;
use super::validate::Findings;

const LONGEST_URL: usize = 1024;
const FILE: &str = "file://";
const SERVER_SIDE_ENCRYPTION: [&str; 3] = ["AES256", "aws:kms", "aws:kms:dsse"];
const LONGEST_KMS_KEY: usize = 2048;

/// An object store and its credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Store {
    pub url: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim_name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Credentials>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_hosted_style: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_side_encryption: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
}

/// Credentials for a store. A valid spec sets exactly one field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Credentials {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload_identity: Option<WorkloadIdentity>,
}

/// The cloud identity bound to the pod's service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadIdentity {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
}

/// The keys that encrypt an archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Encryption {
    pub secret_ref: SecretRef,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_unencrypted: bool,
}

impl Store {
    /// The absolute path of a `file://` URL.
    pub(crate) fn folder(&self) -> Option<&str> {
        self.url.strip_prefix(FILE)
    }

    /// The name of the Secret with the credentials.
    pub(crate) fn credentials_secret(&self) -> Option<&str> {
        Some(&self.credentials.as_ref()?.secret_ref.as_ref()?.name)
    }

    /// The workload identity, if one is used instead of a Secret.
    pub fn workload_identity(&self) -> Option<&WorkloadIdentity> {
        self.credentials.as_ref()?.workload_identity.as_ref()
    }

    /// The schema of the field with this path.
    pub(super) fn schema(field: &str, description: &str) -> Value {
        let identity = json!({
            "description": "Set to `{}` to authenticate with the pod's workload identity: IRSA or EKS Pod Identity \
                 for S3, Microsoft Entra Workload ID for Azure, or the metadata server's identity for GCS. \
                 EC2 instance profiles and Azure VM managed identities are not used.",
            "type": "object",
            "properties": { "serviceAccountName": name_schema(
                "Service account for the kv-backup pod. Default: the service account in spec.podTemplate. \
                 Local clusters ignore this field.",
            ) },
        });
        let secret = secret_schema(
            "A Secret in the same namespace. For S3: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, and \
             optionally `AWS_SESSION_TOKEN`. For Azure: `AZURE_STORAGE_ACCOUNT`, and `AZURE_STORAGE_KEY` \
             or `AZURE_STORAGE_SAS_TOKEN`. For GCS: a service account key, in an entry whose name ends in \
             `.json`.",
        );
        json!({
            "description": description,
            "type": "object",
            "required": ["url"],
            "properties": {
                "url": {
                    "description": "`s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or \
                         `file:///PATH`. Several clusters can share one URL.",
                    "type": "string",
                    "maxLength": LONGEST_URL,
                },
                "endpoint": {
                    "description": "URL of the storage service, such as `https://s3.example.com`. Default: the cloud \
                         provider's endpoint. Azure with workloadIdentity requires \
                         `https://ACCOUNT.blob.core.windows.net`.",
                    "type": "string",
                    "maxLength": LONGEST_URL,
                },
                "region": {
                    "description": "The region of an S3 bucket. Default: the `AWS_REGION` environment variable, or `us-east-1`.",
                    "type": "string",
                    "minLength": 1,
                    "maxLength": 64,
                },
                "virtualHostedStyle": {
                    "description": "If true, the name of an S3 bucket is part of the host name, as in \
                         `https://BUCKET.s3.example.com`. Otherwise, it is part of the path.",
                    "type": "boolean",
                },
                "serverSideEncryption": {
                    "description": "The server-side encryption that uploads request from S3. Default: the bucket's setting.",
                    "type": "string",
                    "enum": SERVER_SIDE_ENCRYPTION,
                },
                "kmsKeyId": {
                    "description": "ID, ARN or alias of the KMS key. Requires serverSideEncryption `aws:kms` or \
                         `aws:kms:dsse`. Default: the AWS managed key.",
                    "type": "string",
                    "maxLength": LONGEST_KMS_KEY,
                    "pattern": "^[!-~]+$",
                },
                "caSecretRef": secret_schema(
                    "A Secret in the same namespace whose `ca.crt` key contains the CAs for verifying the \
                     endpoint's certificate.",
                ),
                "claimName": name_schema(
                    "The PersistentVolumeClaim that holds the directory of a `file://` URL. Local \
                     clusters ignore this field.",
                ),
                "credentials": {
                    "description": "Credentials for the store. Set exactly one of `secretRef` and \
                         `workloadIdentity`. Required, except for a `file://` URL.",
                    "type": "object",
                    "properties": { "secretRef": secret, "workloadIdentity": identity },
                    "x-kubernetes-validations": [
                        { "rule": "has(self.secretRef) != has(self.workloadIdentity)", "message": format!("{field}.credentials {ONE_LOGIN}") },
                    ],
                },
            },
            "x-kubernetes-validations": Self::rules(field),
        })
    }

    /// The CEL rules of the field with this path.
    fn rules(field: &str) -> Vec<Value> {
        let rule =
            |rule: &str, message: &str| json!({ "rule": rule, "message": format!("{field}{message}") });
        vec![
            // The API server quotes the value of a field that fails its pattern, including any password.
            rule(
                "self.url.matches('^((s3|gs|az)://[A-Za-z0-9][-A-Za-z0-9._]*(/[^?#]*)?|file:///[^?#]*)$')",
                &format!(".url {URL_FORMS}"),
            ),
            rule(
                "!has(self.endpoint) || self.endpoint.matches('^https?://[^/?#@ ]+(/[^?# ]*)?$')",
                &format!(".endpoint {ENDPOINT_FORM}"),
            ),
            rule(
                "self.url.startsWith('file:') || has(self.credentials)",
                &format!(".credentials {NO_LOGIN}"),
            ),
            rule(
                "self.url.startsWith('file:') == has(self.claimName)",
                ".claimName is required for a file:// URL, and not allowed for other URLs",
            ),
            rule(
                "!self.url.startsWith('file:') \
                     || !(has(self.credentials) || has(self.endpoint) || has(self.region) || has(self.caSecretRef))",
                &format!(" {ONLY_A_FOLDER}"),
            ),
            rule("!self.url.contains('/../') && !self.url.endsWith('/..')", &format!(".url {NO_PARENT}")),
            rule(
                "self.url.startsWith('s3:') \
                     || !(has(self.serverSideEncryption) || (has(self.virtualHostedStyle) && self.virtualHostedStyle))",
                &format!(" {ONLY_S3}"),
            ),
            rule(
                "!has(self.kmsKeyId) || (has(self.serverSideEncryption) && self.serverSideEncryption != 'AES256')",
                &format!(".kmsKeyId {NO_KMS}"),
            ),
            rule(
                "!self.url.startsWith('az:') || has(self.endpoint) \
                     || !has(self.credentials) || !has(self.credentials.workloadIdentity)",
                &format!(".endpoint {NO_ACCOUNT}"),
            ),
        ]
    }
}

const ONE_LOGIN: &str = "must have exactly one of secretRef and workloadIdentity";
const URL_FORMS: &str =
    "must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///PATH";
const ENDPOINT_FORM: &str = "must be a URL such as https://s3.example.com:9000, without credentials";
const NO_LOGIN: &str = "is required, because credentials are not discovered automatically: set secretRef, or \
     workloadIdentity: {}";
const ONLY_A_FOLDER: &str = "must not set credentials, endpoint, region or caSecretRef with a file:// URL";
const ONLY_S3: &str = "can set virtualHostedStyle and serverSideEncryption only with an s3:// URL";
const NO_KMS: &str = "requires serverSideEncryption aws:kms or aws:kms:dsse";
const NO_ACCOUNT: &str =
    "is required for Azure with workloadIdentity: set https://ACCOUNT.blob.core.windows.net";
const NO_PARENT: &str = "must not have '..' in its path";

impl Encryption {
    pub(super) fn schema(description: &str) -> Value {
        json!({
            "description": description,
            "type": "object",
            "required": ["secretRef"],
            "properties": {
                "secretRef": secret_schema(
                    "A Secret in the same namespace. Its `key` entry is the encryption key, and must have at \
                     least 32 characters. Every entry can be used for decryption, so keep older keys under \
                     other names.",
                ),
                "allowUnencrypted": {
                    "description": "If true, objects that were written without encryption are also accepted. \
                         Anyone with write access to the store can forge such objects.",
                    "type": "boolean",
                },
            },
        })
    }
}

pub(super) fn name_schema(description: &str) -> Value {
    json!({
        "description": description,
        "type": "string",
        "maxLength": 253,
        "pattern": "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$",
    })
}

fn secret_schema(description: &str) -> Value {
    json!({
        "description": description,
        "type": "object",
        "required": ["name"],
        "properties": { "name": name_schema("Name of the Secret.") },
    })
}

/// Whether this is a valid name for a Secret, PVC or service account.
pub(super) fn is_object_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.len() <= 253
        && name.starts_with(is_plain)
        && name.ends_with(is_plain)
        && name.chars().all(|c| is_plain(c) || "-.".contains(c))
}

fn is_store_url(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    let bucket = rest.split('/').next().unwrap_or_default();
    let has_place = match scheme {
        "file" => rest.starts_with('/'),
        "s3" | "gs" | "az" => {
            bucket.starts_with(|c: char| c.is_ascii_alphanumeric())
                && bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        }
        _ => false,
    };
    has_place && url.len() <= LONGEST_URL && !rest.contains(['?', '#'])
}

fn is_endpoint(url: &str) -> bool {
    let Some(rest) = url.strip_prefix("https://").or(url.strip_prefix("http://")) else { return false };
    let host = rest.split('/').next().unwrap_or_default();
    !host.is_empty() && !host.contains('@') && !rest.contains(['?', '#', ' ']) && url.len() <= LONGEST_URL
}

impl Findings {
    /// Validates the `store` and `encryption` fields under `parent`. Errors never quote a URL, because it may
    /// contain a password.
    pub(super) fn store(&mut self, parent: &str, store: &Store, encryption: Option<&Encryption>) {
        let field = |name: &str| format!("{parent}.store{name}");
        if !is_store_url(&store.url) {
            self.add(&field(".url"), URL_FORMS);
        } else if store.url.split('/').any(|part| part == "..") {
            self.add(&field(".url"), NO_PARENT);
        } else if store.folder().is_some() {
            let is_bare = store.endpoint.is_none() && store.region.is_none() && store.ca_secret_ref.is_none();
            self.require(is_bare && store.credentials.is_none(), &field(""), || ONLY_A_FOLDER.to_owned());
        } else {
            self.require(store.credentials.is_some(), &field(".credentials"), || NO_LOGIN.to_owned());
            self.require(store.claim_name.is_none(), &field(".claimName"), || {
                "is only valid for a file:// URL".to_owned()
            });
        }
        self.require(store.endpoint.as_deref().is_none_or(is_endpoint), &field(".endpoint"), || {
            ENDPOINT_FORM.to_owned()
        });
        let is_region = |region: &String| (1..=64).contains(&region.len());
        self.require(store.region.as_ref().is_none_or(is_region), &field(".region"), || {
            "must have 1 to 64 characters".to_owned()
        });
        self.cloud_options(&field(""), store);
        let has_one = |login: &Credentials| login.secret_ref.is_some() != login.workload_identity.is_some();
        self.require(store.credentials.as_ref().is_none_or(has_one), &field(".credentials"), || {
            ONE_LOGIN.to_owned()
        });
        let account = store.workload_identity().and_then(|identity| identity.service_account_name.as_deref());
        let names = [
            ("store.caSecretRef.name", store.ca_secret_ref.as_ref().map(|secret| secret.name.as_str())),
            ("store.claimName", store.claim_name.as_deref()),
            ("store.credentials.secretRef.name", store.credentials_secret()),
            ("store.credentials.workloadIdentity.serviceAccountName", account),
            ("encryption.secretRef.name", encryption.map(|keys| keys.secret_ref.name.as_str())),
        ];
        for (path, name) in names {
            self.require(name.is_none_or(is_object_name), &format!("{parent}.{path}"), || {
                format!(
                    "must consist of lower-case letters, digits, '-' and '.', not {:?}",
                    name.unwrap_or_default()
                )
            });
        }
    }

    /// Validates the fields that depend on the cloud provider. `field` is the path of the store.
    fn cloud_options(&mut self, field: &str, store: &Store) {
        let encryption = store.server_side_encryption.as_deref();
        let is_generic = encryption.is_none() && !store.virtual_hosted_style;
        self.require(is_generic || store.url.starts_with("s3:"), field, || ONLY_S3.to_owned());
        if let Some(name) = encryption.filter(|name| !SERVER_SIDE_ENCRYPTION.contains(name)) {
            let reason = format!("must be one of {}, not {name:?}", SERVER_SIDE_ENCRYPTION.join(", "));
            self.add(&format!("{field}.serverSideEncryption"), reason);
        }
        if let Some(key) = &store.kms_key_id {
            let field = format!("{field}.kmsKeyId");
            self.require(encryption.is_some_and(|name| name != "AES256"), &field, || NO_KMS.to_owned());
            let is_valid =
                (1..=LONGEST_KMS_KEY).contains(&key.len()) && key.bytes().all(|c| c.is_ascii_graphic());
            self.require(is_valid, &field, || "must be the ID, ARN or alias of a KMS key".to_owned());
        }
        let needs_endpoint = store.url.starts_with("az:") && store.workload_identity().is_some();
        self.require(!needs_endpoint || store.endpoint.is_some(), &format!("{field}.endpoint"), || {
            NO_ACCOUNT.to_owned()
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn options_must_fit_the_cloud_provider() {
        for (fields, field) in [
            (
                "url: 's3://b', virtualHostedStyle: true, serverSideEncryption: 'aws:kms', kmsKeyId: alias/kv",
                None,
            ),
            ("url: 'az://c', endpoint: 'https://a.example', virtualHostedStyle: false", None),
            ("url: 'az://c'", Some(".endpoint")),
            ("url: 'gs://b', virtualHostedStyle: true", Some("")),
            ("url: 'gs://b', serverSideEncryption: AES256", Some("")),
            ("url: 's3://b', serverSideEncryption: kms", Some(".serverSideEncryption")),
            ("url: 's3://b', kmsKeyId: k", Some(".kmsKeyId")),
            ("url: 's3://b', serverSideEncryption: AES256, kmsKeyId: k", Some(".kmsKeyId")),
            ("url: 's3://b', serverSideEncryption: 'aws:kms', kmsKeyId: 'a b'", Some(".kmsKeyId")),
        ] {
            let spec = format!("backup: {{store: {{{fields}, credentials: {{workloadIdentity: {{}}}}}}}}");
            let errors = cluster(&spec).validate().err().unwrap_or_default();
            let found: Vec<_> = errors.into_iter().map(|error| error.field).collect();
            assert_eq!(
                found,
                Vec::from_iter(field.map(|field| format!("spec.backup.store{field}"))),
                "{fields}"
            );
        }
    }
}
