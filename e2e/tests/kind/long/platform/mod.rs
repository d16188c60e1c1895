//! Installations that platform teams need: a list of namespaces, and OpenShift.

mod exclusive;
