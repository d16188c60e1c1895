//! Stores a local cluster's KvUsers and KvOperations, one JSON file each, and validates them as an API server would.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use kv_api::kv_operation::{KvOperation, KvOperationSpec, KvOperationStatus};
use kv_api::kv_user::{KvUser, KvUserSpec, KvUserStatus};
use kv_api::object::{ObjectMeta, Time};
use kv_api::{InvalidField, ReadError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::admit::{AdmitError, now};
use super::files::{create_dir, random_hex, read_json, remove, write_json};
use super::layout::{Layout, LayoutError};

/// Maximum number of stored objects of each kind.
const MAX_OBJECTS: usize = 1024;

/// A KvUser or KvOperation.
pub trait Object: Clone + Serialize + DeserializeOwned {
    const KIND: &'static str;
    type Spec: PartialEq;
    type Status;

    fn parts(&self) -> (&ObjectMeta, &Self::Spec);

    fn parts_mut(&mut self) -> (&mut ObjectMeta, &mut Option<Self::Status>);

    /// The name of the object's cluster.
    fn cluster(&self) -> &str;

    /// The invalid fields, including the forbidden changes from `old`.
    fn check(&self, old: Option<&Self>) -> Vec<InvalidField>;

    fn name(&self) -> &str {
        self.parts().0.name.as_deref().unwrap_or_default()
    }
}

fn invalid(field: &str, reason: impl Into<String>) -> InvalidField {
    InvalidField { field: field.to_owned(), reason: reason.into() }
}

impl Object for KvUser {
    const KIND: &'static str = "KvUser";
    type Spec = KvUserSpec;
    type Status = KvUserStatus;

    fn parts(&self) -> (&ObjectMeta, &KvUserSpec) {
        (&self.metadata, &self.spec)
    }

    fn parts_mut(&mut self) -> (&mut ObjectMeta, &mut Option<KvUserStatus>) {
        (&mut self.metadata, &mut self.status)
    }

    fn cluster(&self) -> &str {
        &self.spec.cluster
    }

    fn check(&self, old: Option<&Self>) -> Vec<InvalidField> {
        let renamed = old.filter(|old| old.spec.username != self.spec.username);
        let renamed = renamed.map(|_| invalid("spec.username", "cannot be changed: create another KvUser"));
        self.validate().err().into_iter().flatten().chain(renamed).collect()
    }
}

impl Object for KvOperation {
    const KIND: &'static str = "KvOperation";
    type Spec = KvOperationSpec;
    type Status = KvOperationStatus;

    fn parts(&self) -> (&ObjectMeta, &KvOperationSpec) {
        (&self.metadata, &self.spec)
    }

    fn parts_mut(&mut self) -> (&mut ObjectMeta, &mut Option<KvOperationStatus>) {
        (&mut self.metadata, &mut self.status)
    }

    fn cluster(&self) -> &str {
        &self.spec.cluster
    }

    fn check(&self, old: Option<&Self>) -> Vec<InvalidField> {
        let changed = old.filter(|old| old.spec != self.spec);
        let changed = changed.map(|_| invalid("spec", "cannot be changed: create another KvOperation"));
        self.validate().err().into_iter().flatten().chain(changed).collect()
    }
}

/// The directory with the objects of one kind.
pub(super) fn directory<T: Object>(layout: &Layout) -> PathBuf {
    layout.dir().join(format!("{}s", T::KIND.to_lowercase()))
}

/// The file of a valid object.
fn file<T: Object>(layout: &Layout, object: &T) -> PathBuf {
    directory::<T>(layout).join(format!("{}.json", object.name()))
}

/// Reads all objects of one kind, sorted by name.
///
/// # Errors
/// Fails if the directory or one of its files cannot be read. A missing object would look like a deleted one.
pub fn list<T: Object>(layout: &Layout) -> Result<Vec<T>, LayoutError> {
    let directory = directory::<T>(layout);
    let failed = |source| LayoutError::Read { path: directory.clone(), source };
    let entries = match fs::read_dir(&directory) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(failed)?,
    };
    let mut objects = Vec::<T>::new();
    for entry in entries {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            objects.extend(read_json(&path)?);
        }
    }
    objects.sort_by(|one, other| one.name().cmp(other.name()));
    Ok(objects)
}

/// Writes the status of an object, unless the object was deleted or its spec has changed.
///
/// # Errors
/// Fails if the file cannot be read or written.
pub fn save_status<T: Object>(layout: &Layout, object: &T, status: T::Status) -> Result<(), LayoutError> {
    let (_alone, path) = (layout.edit()?, file(layout, object));
    let Some(mut stored) = read_json::<T>(&path)?.filter(|stored| stored.parts() == object.parts()) else {
        return Ok(());
    };
    *stored.parts_mut().1 = Some(status);
    write_json(&path, &stored)
}

/// Deletes a stored object.
///
/// # Errors
/// Fails if the file cannot be removed.
pub fn delete<T: Object>(layout: &Layout, object: &T) -> Result<(), LayoutError> {
    let _alone = layout.edit()?;
    remove(&file(layout, object))
}

/// Parses the objects of one kind in a manifest. `place` names the manifest in errors.
///
/// # Errors
/// Fails if one of these objects is malformed.
pub fn parse<T: Object>(text: &str, place: &str) -> Result<Vec<T>, AdmitError> {
    kv_api::objects_of_kind(text, T::KIND).map_err(unreadable(place))
}

fn unreadable(place: &str) -> impl FnOnce(ReadError) -> AdmitError {
    move |error| AdmitError::Unreadable { place: place.to_owned(), source: Box::new(error) }
}

/// The KvUsers and KvOperations of a manifest, as they will be stored.
pub struct Reviewed {
    pub users: Vec<KvUser>,
    pub operations: Vec<KvOperation>,
}

impl Reviewed {
    /// Validates the objects for the cluster with this name. Writes nothing. The caller must hold [`Layout::edit`] until it
    /// has saved them, so that no status is lost.
    pub(super) fn of(layout: &Layout, cluster: &str, text: &str, place: &str) -> Result<Self, AdmitError> {
        Ok(Self {
            users: review(layout, cluster, text, place)?,
            operations: review(layout, cluster, text, place)?,
        })
    }

    pub(super) fn save(&self, layout: &Layout) -> Result<(), LayoutError> {
        save(layout, &self.users)?;
        save(layout, &self.operations)
    }
}

/// Stores a manifest that has KvUsers or KvOperations and their Secrets, but no KvCluster.
///
/// # Errors
/// Fails without storing anything if the directory has no cluster or an object is invalid.
pub fn admit(layout: &Layout, text: &str, place: &str) -> Result<Reviewed, AdmitError> {
    let (cluster, _) =
        super::admit::load_cluster(layout)?.ok_or_else(|| LayoutError::NoCluster(layout.dir().to_owned()))?;
    let secrets = kv_api::secrets(text).map_err(unreadable(place))?;
    let _alone = layout.edit()?;
    let reviewed = Reviewed::of(layout, cluster.metadata.name.as_deref().unwrap_or_default(), text, place)?;
    for (name, keys) in secrets {
        for (key, value) in keys {
            layout.save_secret(&name, &key, &value)?;
        }
    }
    reviewed.save(layout)?;
    Ok(reviewed)
}

fn review<T: Object>(layout: &Layout, cluster: &str, text: &str, place: &str) -> Result<Vec<T>, AdmitError> {
    let mut objects = parse::<T>(text, place)?;
    if objects.is_empty() {
        return Ok(objects);
    }
    let mut stored: BTreeMap<_, _> =
        list::<T>(layout)?.into_iter().map(|one| (one.name().to_owned(), one)).collect();
    for object in &mut objects {
        let mut old = stored.remove(object.name());
        let mut fields = object.check(old.as_ref());
        if object.cluster() != cluster {
            fields.push(invalid("spec.cluster", format!("must be {cluster}, the cluster in this directory")));
        }
        if stored.len() >= MAX_OBJECTS {
            fields.push(invalid(
                "metadata.name",
                format!("the cluster already has {MAX_OBJECTS} of these; delete some"),
            ));
        }
        if !fields.is_empty() {
            return Err(AdmitError::Invalid {
                place: format!("{place}: {} {}", T::KIND, object.name()),
                fields,
            });
        }
        let is_changed = old.as_ref().is_none_or(|old| old.parts().1 != object.parts().1);
        let (metadata, status) = object.parts_mut();
        match old.as_mut().map(T::parts_mut) {
            Some((old_metadata, old_status)) => {
                (*metadata, *status) = (old_metadata.clone(), old_status.take())
            }
            None => {
                let uid = random_hex()
                    .map_err(|source| LayoutError::Write { path: directory::<T>(layout), source })?;
                let (name, uid, creation_timestamp) = (metadata.name.take(), Some(uid), Some(Time(now())));
                (*metadata, *status) =
                    (ObjectMeta { name, uid, creation_timestamp, ..ObjectMeta::default() }, None);
            }
        }
        metadata.generation = Some(metadata.generation.unwrap_or_default() + i64::from(is_changed));
        stored.insert(object.name().to_owned(), object.clone());
    }
    Ok(objects)
}

fn save<T: Object>(layout: &Layout, objects: &[T]) -> Result<(), LayoutError> {
    objects.iter().try_for_each(|object| {
        create_dir(&directory::<T>(layout))?;
        write_json(&file(layout, object), object)
    })
}

/// Deletes the connection Secret of a KvUser, unless the user of the directory created it.
///
/// # Errors
/// Fails if the Secret cannot be removed.
pub fn delete_secret(layout: &Layout, user: &KvUser) -> Result<(), LayoutError> {
    let path = layout.secret(&user.binding_name(), "");
    if !owns_secret(layout, user) {
        return Ok(());
    }
    fs::remove_dir_all(&path).map_err(|source| LayoutError::Write { path, source })
}

/// The file in a connection Secret that has the UID of its KvUser.
pub const OWNER: &str = ".owner";

/// Whether the connection Secret exists and was written for this KvUser.
pub fn owns_secret(layout: &Layout, user: &KvUser) -> bool {
    fs::read_to_string(layout.secret(&user.binding_name(), OWNER))
        .is_ok_and(|uid| Some(uid) == user.metadata.uid)
}
