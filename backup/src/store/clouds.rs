//! Builds the object store client for a URL.
//!
//! Without credentials, `object_store` would query the cloud's metadata service. Each builder therefore
//! starts empty, and a client is built only if one authentication method is fully configured.

use std::sync::Arc;

use kv_archive::StoreSettings;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, RetryConfig};
use reqwest::Certificate;
use url::Url;

use super::Secrets;
use super::guard::Guard;
use super::transport::Connector;
use crate::error::{Error, Result};

/// The hosts from which a GKE pod obtains its tokens.
const GOOGLE_METADATA: [&str; 2] = ["metadata.google.internal", "169.254.169.254"];

/// The client, and the prefix of all objects.
pub(super) fn connect(settings: &StoreSettings, secrets: &Secrets) -> Result<(Arc<dyn ObjectStore>, Path)> {
    let invalid = |why: &dyn std::fmt::Display| Error::Settings(format!("the store {}: {why}", settings.url));
    let url = Url::parse(&settings.url).map_err(|error| invalid(&error))?;
    if url.scheme() == "file" {
        let folder =
            url.to_file_path().map_err(|()| invalid(&"a directory must be given as file:///PATH"))?;
        std::fs::create_dir_all(&folder).map_err(Error::file(&folder))?;
        let files = LocalFileSystem::new_with_prefix(folder).map_err(|error| invalid(&error))?;
        return Ok((Arc::new(files.with_automatic_cleanup(true).with_fsync(true)), Path::default()));
    }
    let prefix = Path::from_url_path(url.path()).map_err(|error| invalid(&error))?;
    let bucket =
        url.host_str().filter(|host| !host.is_empty()).ok_or_else(|| invalid(&"no bucket is specified"))?;
    let endpoint = settings.endpoint.as_deref().map(|endpoint| endpoint.trim_end_matches('/'));
    let hosted = endpoint.filter(|_| settings.virtual_hosted_style && url.scheme() == "s3");
    let hosted = hosted.map(|endpoint| virtual_host(endpoint, bucket)).transpose()?;
    let endpoint = hosted.as_deref().or(endpoint);
    let options = ClientOptions::new()
        .with_allow_http(endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")));
    let authorities = secrets.authorities.as_deref().map(certificates).transpose()?.unwrap_or_default();
    let cloud = Cloud { settings, secrets, bucket, endpoint, options, authorities };
    let built = match url.scheme() {
        "s3" => cloud.s3()?.build().map(|store| Arc::new(store) as Arc<dyn ObjectStore>),
        "gs" => cloud.gcs()?.build().map(|store| Arc::new(store) as _),
        "az" => cloud.azure()?.build().map(|store| Arc::new(store) as _),
        _ => return Err(invalid(&"the URL must begin with s3://, gs://, az:// or file://")),
    };
    Ok((built.map_err(|error| invalid(&error))?, prefix))
}

fn certificates(authorities: &str) -> Result<Vec<Certificate>> {
    let invalid = |why: &dyn std::fmt::Display| Error::Settings(format!("the store's ca.crt: {why}"));
    let certificates = kv_tls::certificates(authorities).map_err(|error| invalid(&error))?;
    certificates.iter().map(|der| Certificate::from_der(der).map_err(|error| invalid(&error))).collect()
}

/// Returns `endpoint` with the bucket as a subdomain of its host.
fn virtual_host(endpoint: &str, bucket: &str) -> Result<String> {
    let renamed = Url::parse(endpoint).ok().and_then(|mut url| {
        let host = format!("{bucket}.{}", url.domain()?);
        url.set_host(Some(&host)).ok()?;
        Some(url.as_str().trim_end_matches('/').to_owned())
    });
    renamed.ok_or_else(|| {
        Error::Settings(format!(
            "virtual-hosted addressing needs an endpoint with a DNS name, not {endpoint}"
        ))
    })
}

/// Disables the library's retries, which [`super::retry`] replaces.
fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

struct Cloud<'a> {
    settings: &'a StoreSettings,
    secrets: &'a Secrets,
    bucket: &'a str,
    endpoint: Option<&'a str>,
    options: ClientOptions,
    authorities: Vec<Certificate>,
}

impl Cloud<'_> {
    /// Returns a connector for the store's endpoint and the URLs of its identity service.
    fn connector(&self, identity: &[&str]) -> Result<Connector> {
        Ok(Connector { guard: Guard::new(self.endpoint, identity)?, authorities: self.authorities.clone() })
    }

    /// Returns the value of the first of `names` that exists in the Secret.
    fn entry(&self, names: &[&str]) -> Option<String> {
        let file = names.iter().find_map(|name| self.secrets.credentials.get(*name))?;
        Some(kv_tls::text(file).ok()?.trim().to_owned()).filter(|text| !text.is_empty())
    }

    fn lacks(&self, what: &str) -> Error {
        let url = &self.settings.url;
        Error::Credentials(match (self.settings.workload_identity, &self.settings.credentials_dir) {
            (true, _) => {
                format!("workload identity for {url} needs {what}; check the service account of kv-backup")
            }
            (false, Some(_)) => format!("the Secret with the credentials for {url} needs {what}"),
            (false, None) => format!("{url} needs credentials: a Secret with {what}, or workload identity"),
        })
    }

    /// Returns a builder with everything except credentials.
    fn s3_bucket(&self, region: &str) -> Result<AmazonS3Builder> {
        let mut builder = AmazonS3Builder::new().with_bucket_name(self.bucket).with_region(region);
        builder = builder.with_client_options(self.options.clone()).with_retry(no_retries());
        if let Some(endpoint) = self.endpoint {
            builder = builder.with_endpoint(endpoint);
        }
        // Object Lock requires a checksum. The signature needs SHA-256 anyway, so this one is free.
        let checksums = variable("AWS_REQUEST_CHECKSUM_CALCULATION");
        if !checksums.is_some_and(|when| when.eq_ignore_ascii_case("when_required")) {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        let StoreSettings { server_side_encryption, kms_key_id, .. } = self.settings;
        for (name, value) in
            [("server_side_encryption", server_side_encryption), ("sse_kms_key_id", kms_key_id)]
        {
            if let Some(value) = value {
                // The library does not export the type of these keys.
                let key =
                    name.parse().map_err(|error: object_store::Error| Error::Settings(error.to_string()))?;
                builder = builder.with_config(key, value);
            }
        }
        Ok(builder.with_virtual_hosted_style_request(self.settings.virtual_hosted_style))
    }

    fn s3(&self) -> Result<AmazonS3Builder> {
        use AmazonS3ConfigKey as Key;
        let region = self.settings.region.clone().or_else(|| variable("AWS_REGION"));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        let mut builder = self.s3_bucket(&region)?;
        if !self.settings.workload_identity {
            let id = self.entry(&["AWS_ACCESS_KEY_ID", "ACCESS_KEY_ID"]);
            let pair = id.zip(self.entry(&["AWS_SECRET_ACCESS_KEY", "ACCESS_SECRET_KEY"]));
            let (id, key) = pair.ok_or_else(|| self.lacks("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"))?;
            builder = builder.with_access_key_id(id).with_secret_access_key(key);
            builder =
                self.entry(&["AWS_SESSION_TOKEN"]).into_iter().fold(builder, AmazonS3Builder::with_token);
            return Ok(builder.with_http_connector(self.connector(&[])?));
        }
        let agent = variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")
            .zip(variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"));
        if let Some((file, role)) = variable("AWS_WEB_IDENTITY_TOKEN_FILE").zip(variable("AWS_ROLE_ARN")) {
            let sts = variable("AWS_ENDPOINT_URL_STS")
                .unwrap_or_else(|| format!("https://sts.{region}.amazonaws.com"));
            builder = builder.with_config(Key::WebIdentityTokenFile, file).with_config(Key::RoleArn, role);
            Ok(builder.with_http_connector(self.connector(&[&sts])?).with_config(Key::StsEndpoint, sts))
        } else if let Some((agent, file)) = agent {
            builder = builder.with_http_connector(self.connector(&[&agent])?);
            Ok(builder
                .with_config(Key::ContainerCredentialsFullUri, agent)
                .with_config(Key::ContainerAuthorizationTokenFile, file))
        } else {
            Err(self.lacks("the environment variables injected by IRSA or EKS Pod Identity"))
        }
    }

    fn gcs(&self) -> Result<GoogleCloudStorageBuilder> {
        let mut builder = GoogleCloudStorageBuilder::new().with_bucket_name(self.bucket);
        builder = builder.with_client_options(self.options.clone()).with_retry(no_retries());
        if let Some(endpoint) = self.endpoint {
            builder = builder.with_base_url(endpoint);
        }
        if self.settings.workload_identity {
            let [name, address] = GOOGLE_METADATA.map(|host| format!("http://{host}"));
            return Ok(builder.with_http_connector(self.connector(&[&name, &address])?));
        }
        let name = self.secrets.credentials.keys().find(|name| name.ends_with(".json"));
        let key = name.and_then(|name| self.entry(&[name]));
        let key =
            key.ok_or_else(|| self.lacks("a service account key in an entry whose name ends in .json"))?;
        Ok(builder.with_service_account_key(key).with_http_connector(self.connector(&[])?))
    }

    fn azure(&self) -> Result<MicrosoftAzureBuilder> {
        let mut builder = MicrosoftAzureBuilder::new().with_container_name(self.bucket);
        builder = builder.with_client_options(self.options.clone()).with_retry(no_retries());
        if let Some(endpoint) = self.endpoint {
            builder = builder.with_endpoint(endpoint.to_owned());
        }
        if self.settings.workload_identity {
            let host =
                self.endpoint.and_then(|endpoint| Some(Url::parse(endpoint).ok()?.host_str()?.to_owned()));
            let account = host.as_deref().and_then(|host| host.split('.').next());
            let account =
                account.ok_or_else(|| self.lacks("the endpoint https://ACCOUNT.blob.core.windows.net"))?;
            let names =
                ["AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_FEDERATED_TOKEN_FILE", "AZURE_AUTHORITY_HOST"];
            let [Some(client), Some(tenant), Some(file), Some(authority)] = names.map(variable) else {
                return Err(self.lacks("the environment variables injected by Microsoft Entra Workload ID"));
            };
            builder = builder.with_account(account).with_http_connector(self.connector(&[&authority])?);
            builder = builder.with_client_id(client).with_tenant_id(tenant).with_federated_token_file(file);
            return Ok(builder
                .with_authority_host(authority.trim_end_matches('/'))
                .with_credential_type("workload_identity"));
        }
        let lacks = || self.lacks("AZURE_STORAGE_ACCOUNT, and AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN");
        builder = builder.with_account(self.entry(&["AZURE_STORAGE_ACCOUNT"]).ok_or_else(lacks)?);
        builder = builder.with_http_connector(self.connector(&[])?);
        match (self.entry(&["AZURE_STORAGE_KEY"]), self.entry(&["AZURE_STORAGE_SAS_TOKEN"])) {
            (Some(key), _) => Ok(builder.with_access_key(key).with_credential_type("access_key")),
            (None, Some(token)) => {
                Ok(builder.with_config(AzureConfigKey::SasKey, token).with_credential_type("sas_token"))
            }
            (None, None) => Err(lacks()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_virtual_host_is_a_subdomain_of_the_endpoint() {
        assert_eq!(virtual_host("https://s3.example:8333", "kv").unwrap(), "https://kv.s3.example:8333");
        assert!(virtual_host("http://127.0.0.1:8333", "kv").is_err());
    }

    #[test]
    fn no_client_is_made_without_whole_credentials() {
        for (url, entries, expected) in [
            ("s3://bucket", &[][..], "AWS_SECRET_ACCESS_KEY"),
            ("s3://bucket", &["AWS_ACCESS_KEY_ID"], "AWS_SECRET_ACCESS_KEY"),
            ("gs://bucket/a", &["key"], ".json"),
            ("az://container", &["AZURE_STORAGE_ACCOUNT"], "AZURE_STORAGE_KEY"),
            ("ftp://bucket", &[], "must begin with"),
            ("s3:///prefix", &[], "no bucket"),
            ("file://folder", &[], "file:///PATH"),
        ] {
            let endpoint = Some("http://127.0.0.1:1".to_owned());
            let settings = StoreSettings { url: url.to_owned(), endpoint, ..StoreSettings::default() };
            let credentials = entries.iter().map(|name| ((*name).to_owned(), b"text".to_vec())).collect();
            let error = connect(&settings, &Secrets { credentials, authorities: None }).unwrap_err();
            assert!(error.to_string().contains(expected), "{url}: {error}");
        }
    }
}
