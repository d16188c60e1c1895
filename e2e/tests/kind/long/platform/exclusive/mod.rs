//! Tests that run alone, because they replace the operator or change what it discovers.

mod namespaces;
mod openshift;
