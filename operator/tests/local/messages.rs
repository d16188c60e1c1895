//! Puts wrong values into every field of the schema, and checks the error messages.

#![allow(deprecated, reason = "the public API avoids starting a process for each of thousands of manifests")]

use kv_operator::crd::definition;
use kv_operator::provider::local::admit::parse;
use serde_json::{Value, json};

const PASSWORD: &str = "hunter2";

/// A value of the right type, with all required fields.
fn minimal(schema: &Value) -> Value {
    let required = schema["required"].as_array().into_iter().flatten().map(|name| name.as_str().unwrap());
    match schema["type"].as_str() {
        Some("object") => required.map(|name| (name, minimal(&schema["properties"][name]))).collect(),
        Some("array") => json!([]),
        Some("integer") => json!(1),
        _ => schema["enum"].get(0).cloned().unwrap_or(json!("a")),
    }
}

/// Variants of the minimal value, each with one suspicious value at any depth.
fn variants(schema: &Value) -> Vec<Value> {
    let mut all =
        vec![json!(false), json!(-1), json!(1.5), json!([[]]), json!({}), json!({ "password": [PASSWORD] })];
    for form in ["redis://:PW@host:6379", "user:a\"PW@host", "host:6380,password=PW", "https://host/?sig=PW"]
    {
        all.push(form.replace("PW", PASSWORD).into());
    }
    if schema["type"] == "object" || schema["type"] == "array" {
        all.push(PASSWORD.into());
    }
    all.extend(schema.get("items").into_iter().flat_map(variants).map(|item| json!([item])));
    let fields =
        schema["properties"].as_object().into_iter().flatten().map(|(name, field)| (name.as_str(), field));
    for (name, field) in fields.chain(schema.get("additionalProperties").map(|field| ("timeout", field))) {
        all.extend(variants(field).into_iter().map(|value| {
            let mut parent = minimal(schema);
            parent[name] = value;
            parent
        }));
    }
    all
}

#[test]
fn no_message_contains_a_password_or_a_rust_type() {
    let definition = definition();
    let schema = definition.pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec").unwrap();
    // The cron parser starts its sentences with these words.
    let documentation = format!("{schema} Invalid Pattern");
    let is_forbidden = |word: &str| {
        let is_camel_case = word.starts_with(char::is_uppercase) && word.contains(char::is_lowercase);
        let of_serde = ["struct", "enum", "variant", "sequence", "u8", "u16", "u32", "u64", "i32", "i64"];
        word.eq_ignore_ascii_case(PASSWORD)
            || of_serde.contains(&word)
            || (is_camel_case && !documentation.contains(word))
    };
    let message = |spec: Value| {
        let manifest = json!({ "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "metadata": { "name": "a" }, "spec": spec });
        Some(parse(&manifest.to_string(), "file").err()?.to_string())
    };
    let mut messages: Vec<_> = variants(schema).into_iter().filter_map(message).collect();
    assert!(messages.len() > 2000, "only {} manifests were rejected", messages.len());
    messages.retain(|message| message.split(|c: char| !c.is_alphanumeric()).any(is_forbidden));
    assert!(messages.is_empty(), "{messages:#?}");
}
