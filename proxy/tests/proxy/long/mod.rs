//! Tests with thousands of clients.

mod crowds;
