//! The released Rust API of the operator, which turns a KvCluster spec into a running cluster.
//!
//! This library must not contain logic. It lists the released items at their released paths, and `compat` adapts
//! those that have since been replaced. The implementation is in these crates, from the lowest layer up:
//!
//! - `kv-api` defines the custom resource types.
//! - `kv-engine` is the per-cluster reconciliation loop: observe, plan, act and report.
//! - `kv-kubernetes` runs the nodes as pods, and `kv-local` runs them as local processes.
//! - `kv-cli` implements the subcommands.

#![allow(deprecated, missing_docs, reason = "the modules only re-export items, including deprecated ones")]

#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
mod compat;

pub mod cli {
    pub use kv_cli::{Cli, Command, Failure, execute as run, outcome};
    #[cfg(feature = "kubernetes")]
    pub mod crd {
        pub use kv_cli::crd::{Args, run};
    }
    #[cfg(feature = "kubernetes")]
    pub mod kubectl {
        pub use kv_cli::kubectl::{Kubectl, run};
    }
    #[cfg(target_os = "linux")]
    pub mod local {
        pub use kv_cli::local::{Args, run};
    }
    #[cfg(feature = "kubernetes")]
    pub mod plan {
        pub use kv_cli::plan::{Args, run};
    }
    #[cfg(all(feature = "kubernetes", target_os = "linux"))]
    pub mod run {
        pub use kv_cli::run::{Args, run};
    }
}

#[cfg(feature = "kubernetes")]
pub mod controller {
    pub use kv_kubernetes::controller::{Operator, ReconcileError};
    pub mod publish {
        pub use crate::compat::kubernetes::publish::write_status;
        pub use kv_kubernetes::controller::publish::KubernetesPublisher;
    }
}

pub mod crd {
    pub use kv_api::compat::resource::{KvCluster, read};
    pub use kv_api::compat::spec::{
        Acknowledge, Auth, External, Failover, KvClusterSpec, Proxy, Replication, Service, Source, Storage,
        Tls, Volume,
    };
    pub use kv_api::{
        Access, AccessUser, AcknowledgeMode, Candidate, ClientCertificateMode, ClientCertificates,
        ExternalStatus, ExternalType, Failback, GameDays, InvalidField, IpFamily, IpFamilyPolicy, IssuerRef,
        KvClusterStatus, Lost, MachineAddress, Metadata, MoveState, MoveStatus, MoveStep, NetworkPolicy,
        NodeHealth, NodeStatus, OnIsolation, OnQuorumLoss, PROXY_PASSWORD_KEY, PROXY_USER, PasswordPlace,
        PasswordSource, Placeholders, Plaintext, PodTemplate, Preferred, Proposer, ProxyInstance,
        ProxyResources, ProxyStatus, ReadError, Reads, ReadsFrom, Rebalance, RebalanceStrategy, Receipt,
        ReceiptKind, Resources, Retention, Scalar, Scheduling, SecretKeyRef, SecretRef, ServiceTemplate,
        ShardStatus, ShardUsage, SingleServerClients, SourceMaster, SourceStatus, State, TaintEffect,
        Toleration, TolerationOperator, Topology, TopologyType, User, UserFrom, Writers, describe, duration,
        is_cluster, objects, quantity, secrets,
    };
    #[cfg(feature = "kubernetes")]
    pub use kv_api::{definition, definition_template, definition_yaml, reference};
    #[cfg(feature = "kubernetes")]
    pub mod template {
        pub use kv_api::template::{GRACE, NODE, typed};
    }
}

pub mod engine {
    pub use crate::compat::engine::{Engine, Wanted};
    pub use crate::compat::observe::{look, look_by, observe};
    pub use crate::compat::status::{Publisher, StatusUpdate, resource_status};
    pub use kv_cli::hook::{BadHook, Hook};
    pub use kv_engine::{
        Event, INVALID_SPEC, Identity, MASTER_RETURNED, PASSWORD, Prober, STALLED,
        observe_proxies as look_at_proxies,
    };
    pub mod client {
        pub use kv_engine::client::{ClientError, Grant, NodeClient, REPORT_TIMEOUT, Request};
    }
    pub mod dialer {
        pub use kv_engine::dialer::{Dialer, handshake};
    }
}

pub mod force {
    pub use kv_api::annotations::force::{ANNOTATION, Force, is_due, kept, write};
}

pub mod gameday {
    pub use crate::compat::gameday::{Ground, hold};
    pub use kv_cli::gameday::released::{Fault, Options, Outcome};
    pub use kv_cli::gameday::{Blind, Duplex, GameDayError, Left, Stream, secured};
}

pub mod object {
    pub use kv_api::object::{ByteString, Condition, MicroTime, ObjectMeta, Quantity, Time};
}

pub mod provider {
    pub use crate::compat::provider::Provider;
    pub use crate::compat::sighting::Sighting;
    pub use kv_api::annotations::Annotations;
    pub use kv_engine::provider::{
        Applied, Login, MemoryLimits, SecretValues, SightedBackup, SightedNode, SightedProxies, SightedProxy,
        TlsProvider,
    };
    #[cfg(feature = "kubernetes")]
    pub mod kubernetes {
        pub use crate::controller::{self, publish};
        pub use kv_kubernetes::{Error, KubernetesProvider, explain, is_limited};
        pub mod apply {
            pub use crate::compat::kubernetes::apply::{changes, write};
            pub use kv_kubernetes::apply::{Admitted, ApplyError, Change};
        }
        pub mod build {
            pub use kv_kubernetes::build::{Built, ClaimTemplate, Kind};
            pub use kv_kubernetes::compat::cluster::Cluster;
        }
        pub mod differ {
            pub use kv_kubernetes::differ::{difference, has_more, in_place_of, stamped};
        }
        pub mod evict {
            pub use kv_kubernetes::evict::{Evictions, Outcome};
        }
        pub mod external {
            pub use crate::compat::kubernetes::external::Exposure;
        }
        pub mod health {
            pub use kv_kubernetes::health::{Metrics, serve};
        }
        pub mod hidden {
            pub use crate::compat::kubernetes::hidden::{is_node_of, lost_labels};
            pub use kv_kubernetes::hidden::{Hidden, UID_FLAG, shown};
        }
        pub mod lease {
            pub use kv_kubernetes::lease::{DURATION, Elector, Held, Lost};
        }
        pub mod machines {
            pub use kv_kubernetes::machines::{Machine, Machines, ZONE};
        }
        pub mod names {
            pub use kv_kubernetes::names::{
                APPLIED, BUS_PORT, CLIENT_PORT, CLUSTER, COMPONENT, EXTERNAL_PORTS, ExternalPort, FINALIZER,
                FIXED, GROWS_TO, HEALTH_PORT, INSTANCE, MANAGER, OPERATOR, PROXY, PROXY_CONFIG, PROXY_OF,
                PROXY_PROGRAM, ROLE, SENTINEL_PORT, SHARD, TRIED, VALID_SPEC, VOLUME, auth, behind_external,
                claim_annotations, claim_labels, config, control, external, hostname, labels, master,
                masters, node_of, node_of_claim, nodes, proxy, proxy_labels, proxy_selector, readonly,
                selector, shard, shard_of_set,
            };
        }
        pub mod retries {
            pub use kv_kubernetes::retries::{Object, Retries};
        }
        pub mod revisions {
            pub use kv_kubernetes::revisions::{Relabelling, Revisions};
        }
        pub mod secrets {
            pub use crate::compat::kubernetes::secrets::{control_password, ensure, login, values};
            pub use kv_kubernetes::secrets::{Passwords, SecretError};
        }
        pub mod stores {
            pub use kv_kubernetes::stores::{Key, Objects, Stores, Wakers, watch_config};
        }
        pub mod tls {
            pub use crate::compat::kubernetes::tls::state;
            pub use kv_kubernetes::tls::TlsError;
        }
        pub mod trouble {
            pub use crate::compat::kubernetes::trouble::look;
            pub use kv_kubernetes::trouble::Findings;
            pub mod inquiry {
                pub use kv_kubernetes::trouble::inquiry::{About, Answer, Answers, Inquiry, Question, judge};
            }
        }
        pub mod view {
            pub use crate::compat::kubernetes::view::sighting;
            pub use kv_kubernetes::view::{node, template, workload};
        }
        pub mod volumes {
            pub use crate::compat::kubernetes::volumes::smallest;
            pub use kv_kubernetes::volumes::requested;
        }
        pub mod witness {
            pub use kv_kubernetes::witness::{Witness, WitnessError};
        }
    }
    #[cfg(target_os = "linux")]
    pub mod local {
        pub use crate::compat::local::sight_processes;
        pub use kv_local::{
            Incident, LocalError, LocalProvider, check_original, control_password, node_name, running,
            stop_at_once, stop_processes, stop_proxy,
        };
        pub mod admit {
            pub use crate::compat::admit::{admit, load, parse, restore};
            pub use kv_local::admit::{AdmitError, annotate, now, request_switchover as wish};
        }
        pub mod files {
            pub use kv_local::files::{create_dir, random_hex, read, read_json, write, write_json};
        }
        pub mod launch {
            pub use kv_local::compat::Launch;
            pub use kv_local::launch::{NoNodeBinary, RESTARTED, find_program};
        }
        pub mod layout {
            pub use kv_local::layout::{LOGIN, Layout, LayoutError, Lock, Seat, Settings, StatusFile};
        }
        pub mod ports {
            pub use kv_local::ports::{
                BUS_OFFSET, DEFAULT_BASE, HEALTH_OFFSET, PROXY_OFFSET, PortError, Ports, ProxyPorts,
                SENTINEL_OFFSET,
            };
        }
        pub mod process {
            pub use kv_local::process::{DEFAULT_FOLDER, Process, Record, turn_log};
        }
        pub mod proxy {
            pub use kv_local::proxy::{SECRET, name, password, recorded, running, sight};
        }
        pub mod secrets {
            pub use kv_local::secrets::values;
        }
        pub mod tls {
            pub use crate::compat::local_tls::first_file;
            pub use kv_local::tls::state;
        }
    }
    pub mod proxy {
        pub use kv_engine::provider::proxy::{ProxyPlace, ProxySettings, SightedProxies, SightedProxy};
    }
    pub mod tenure {
        pub use kv_engine::provider::tenure::{LASTS, Tenure, Times};
    }
}

pub mod quote {
    pub use kv_engine::quote::{quoted, quoted_path};
}

pub mod tls {
    pub use crate::compat::tls::WantedTls;
    pub use kv_engine::certificates::{
        BUNDLE, BadSecret, CA, DamagedState, Goal, Issued, Order, OwnCa, RENEW_CA, RENEW_CERTIFICATE, State,
        Uptake, authorities, ca_secret, date, issued_secret, state_secret,
    };
}

pub mod wish {
    pub use kv_api::annotations::switchover_request::{
        NoSuccessor as NobodyToAsk, annotation, leads, pending as wishes, successor,
    };
}
