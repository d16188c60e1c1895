//! Tests that run alone, because they need an idle host or disrupt shared components.

mod addresses;
mod advice;
mod drain;
mod elections;
mod gameday;
mod hosts;
mod integrations;
mod operator;
mod outside;
mod placement;
mod production;
mod replacement;
mod sites;
mod stalls;
mod zones;
