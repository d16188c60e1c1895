//! The storage format of an object: compressed with zstd, optionally encrypted, and checksummed.
//!
//! | bytes | contents |
//! |---|---|
//! | 4 | `KVB1` |
//! | 1 | 0 for plaintext, 1 for AES-256-GCM |
//! | 8, 32 | only if encrypted: the ID of the user's key, and the salt from which HKDF-SHA256 derives the per-object key |
//! | any | one zstd frame |
//! | any | only if encrypted: a skippable zstd frame with the archive's `NAME/UID`, then the authentication tag |
//! | 8 | CRC-64/XZ of the object's name and all preceding bytes, little-endian |
//!
//! The checksum and the tag cover the name, so one object cannot be substituted for another. The checksum
//! distinguishes corruption from a wrong key. The skippable frame prevents substitution from another archive with the
//! same key. Earlier releases ignore that frame and do not write it, and it cannot be removed without the key.

use std::collections::BTreeMap;
use std::io::Write;

use crc_fast::{CrcAlgorithm, Digest};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};

use crate::error::{Error, Result};

const MAGIC: &[u8; 3] = b"KVB";
const VERSION: u8 = b'1';
const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;

/// The fastest regular zstd compression level. Higher levels save little and would take CPU time from nodes.
pub(crate) const LEVEL: i32 = 1;

/// Name of the key used to encrypt new objects.
const CURRENT: &str = "key";

/// Minimum key length in bytes. There is no key stretching, so a short password is not enough.
const SHORTEST_KEY: usize = 32;

/// Maximum allocation based on the size that a frame declares. For larger content, the buffer grows during
/// decompression.
const MAX_CONCURRENT: usize = 64 << 20;

/// Begins a skippable zstd frame, and is followed by the frame's length (4 bytes, little-endian).
const SKIPPABLE: [u8; 4] = 0x184D_2A50_u32.to_le_bytes();

pub(crate) const CRC: CrcAlgorithm = CrcAlgorithm::Crc64Xz;

/// The user's encryption keys. If there are none, objects are stored unencrypted.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Keys {
    by_name: BTreeMap<String, Vec<u8>>,
    /// Whether unencrypted objects are refused. Anyone with write access to the store can forge those.
    pub requires_encryption: bool,
}

impl Keys {
    /// Reads the keys from the files of a Secret, ignoring trailing newlines.
    pub(crate) fn new(files: BTreeMap<String, Vec<u8>>) -> Result<Self> {
        let keys: BTreeMap<_, _> =
            files.into_iter().map(|(name, file)| (name, kv_tls::binary_password(&file))).collect();
        match keys.get(CURRENT) {
            Some(key) if key.len() >= SHORTEST_KEY => Ok(Self { by_name: keys, requires_encryption: true }),
            _ => Err(Error::Credentials(format!(
                "the Secret in encryption.secretRef needs the entry {CURRENT} with at least \
                 {SHORTEST_KEY} random characters; generate them with `openssl rand -base64 32`"
            ))),
        }
    }

    /// Also accepts the objects that `other` accepts.
    pub(crate) fn accept(&mut self, other: Self) {
        self.requires_encryption &= other.requires_encryption;
        // No file of a Secret has a slash in its name.
        self.by_name.extend(other.by_name.into_iter().map(|(name, key)| (format!("other/{name}"), key)));
    }

    /// Encodes the concatenation of `pieces` for storage under `name` in the archive `cluster`.
    pub(crate) fn seal(&self, cluster: &str, name: &str, pieces: &[Vec<u8>]) -> std::io::Result<Vec<u8>> {
        let mut object = [&MAGIC[..], &[VERSION]].concat();
        let mut cipher = None;
        if let Some(key) = self.by_name.get(CURRENT) {
            let mut salt = [0; 32];
            SystemRandom::new()
                .fill(&mut salt)
                .map_err(|_| std::io::Error::other("cannot generate random numbers"))?;
            object.extend([ENCRYPTED].into_iter().chain(id(key)).chain(salt));
            cipher = Some(
                derive(key, &salt)
                    .ok_or_else(|| std::io::Error::other("cannot derive the encryption key"))?,
            );
        } else {
            object.push(PLAIN);
        }
        let head = object.len();
        let mut encoder = zstd::Encoder::new(&mut object, LEVEL)?;
        encoder.set_pledged_src_size(Some(pieces.iter().map(|piece| piece.len() as u64).sum()))?;
        pieces.iter().try_for_each(|piece| encoder.write_all(piece))?;
        encoder.finish()?;
        if let Some(cipher) = cipher {
            object.extend(label(cluster));
            let body = object.split_at_mut(head).1;
            let tag = cipher.seal_in_place_separate_tag(nonce(), Aad::from(name), body);
            object.extend_from_slice(
                tag.map_err(|_| std::io::Error::other("the object is too large to encrypt"))?.as_ref(),
            );
        }
        let sum = checksum(name, &object);
        object.extend(sum);
        Ok(object)
    }

    /// Decodes the object stored under `name` in the archive `cluster`, and reuses the allocation of `buffer` for the
    /// result. Error messages refer to the object as `shown`.
    pub(crate) fn open(
        &self,
        cluster: &str,
        name: &str,
        shown: &str,
        mut object: impl AsMut<[u8]>,
        buffer: Vec<u8>,
    ) -> Result<Vec<u8>> {
        let short = || Error::damaged(shown, "the object is truncated");
        let (rest, sum) = object.as_mut().split_last_chunk_mut::<8>().ok_or_else(short)?;
        if *sum != checksum(name, rest) {
            return Err(Error::damaged(shown, "its checksum does not match"));
        }
        let (head, rest) = rest.split_first_chunk_mut::<5>().ok_or_else(short)?;
        let frame = match head.strip_prefix(MAGIC) {
            Some([VERSION, PLAIN]) if self.requires_encryption => {
                return Err(Error::Unencrypted(shown.to_owned()));
            }
            Some([VERSION, PLAIN]) => &*rest,
            Some([VERSION, ENCRYPTED]) if self.by_name.is_empty() => {
                return Err(Error::NoKey(shown.to_owned()));
            }
            Some([VERSION, ENCRYPTED]) => {
                let (wanted, rest) = rest.split_first_chunk_mut::<8>().ok_or_else(short)?;
                let (salt, body) = rest.split_first_chunk_mut::<32>().ok_or_else(short)?;
                let cipher =
                    self.by_name.values().find(|key| id(key) == *wanted).and_then(|key| derive(key, salt));
                let cipher = cipher.ok_or_else(|| Error::WrongKey(shown.to_owned()))?;
                let opened = cipher.open_in_place(nonce(), Aad::from(name), body);
                let opened =
                    opened.map_err(|_| Error::damaged(shown, "the object was modified after encryption"))?;
                without_label(opened, cluster, shown)?
            }
            _ => return Err(Error::Later(shown.to_owned())),
        };
        unpack(frame, buffer).map_err(|error| Error::damaged(shown, error))
    }
}

/// The skippable frame that binds an encrypted object to its archive.
fn label(cluster: &str) -> Vec<u8> {
    let length = u32::try_from(cluster.len()).unwrap_or(u32::MAX).to_le_bytes();
    [&SKIPPABLE[..], &length, cluster.as_bytes()].concat()
}

/// Returns the data frame of a decrypted object, unless the object was written for another archive.
fn without_label<'a>(frames: &'a [u8], cluster: &str, shown: &str) -> Result<&'a [u8]> {
    let length = zstd::zstd_safe::find_frame_compressed_size(frames).ok();
    let split = length.and_then(|length| frames.split_at_checked(length));
    let (frame, found) = split.ok_or_else(|| Error::damaged(shown, "its content is not a zstd frame"))?;
    if found.is_empty() || found == label(cluster) {
        return Ok(frame);
    }
    let owner = String::from_utf8_lossy(found.get(label("").len()..).unwrap_or_default());
    Err(Error::damaged(shown, format!("the object was copied or moved from the archive {owner}")))
}

/// Decompresses a frame, without extra copies if it declares its content size.
fn unpack(frame: &[u8], mut buffer: Vec<u8>) -> std::io::Result<Vec<u8>> {
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten();
    match size.and_then(|size| usize::try_from(size).ok()).filter(|size| *size <= MAX_CONCURRENT) {
        Some(size) => {
            buffer.clear();
            buffer.reserve_exact(size);
            zstd::bulk::Decompressor::new()?.decompress_to_buffer(frame, &mut buffer).map(|_| buffer)
        }
        None => zstd::decode_all(frame),
    }
}

pub(crate) fn checksum(name: &str, bytes: &[u8]) -> [u8; 8] {
    let mut digest = Digest::new(CRC);
    digest.update(name.as_bytes());
    digest.update(bytes);
    digest.finalize().to_le_bytes()
}

fn id(key: &[u8]) -> [u8; 8] {
    let tag = ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key), b"kv-backup key id");
    tag.as_ref().first_chunk().copied().unwrap_or_default()
}

fn derive(key: &[u8], salt: &[u8; 32]) -> Option<LessSafeKey> {
    let secret = Salt::new(HKDF_SHA256, salt).extract(key);
    Some(LessSafeKey::new(secret.expand(&[b"kv-backup object"], &AES_256_GCM).ok()?.into()))
}

/// A constant nonce is safe because each object has its own key, which encrypts only one message.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHOP: &str = "shop/1";

    fn keys(all: &[(&str, char)]) -> Keys {
        let file = |letter: char| format!("{}\n", letter.to_string().repeat(32)).into_bytes();
        Keys::new(all.iter().map(|(name, letter)| ((*name).to_owned(), file(*letter))).collect()).unwrap()
    }

    #[test]
    fn any_changed_byte_and_any_other_name_is_noticed() {
        for keys in [Keys::default(), keys(&[("key", 'a')])] {
            let object = keys.seal(SHOP, "one", &[b"some ".to_vec(), b"data".to_vec()]).unwrap();
            assert_eq!(keys.open(SHOP, "one", "", object.clone(), Vec::new()).unwrap(), b"some data");
            assert!(matches!(
                keys.open(SHOP, "two", "", object.clone(), Vec::new()),
                Err(Error::Damaged { .. })
            ));
            for at in 0..object.len() {
                let mut changed = object.clone();
                changed[at] ^= 1;
                for wrong in [changed, object[..at].to_vec()] {
                    assert!(
                        matches!(keys.open(SHOP, "one", "", wrong, Vec::new()), Err(Error::Damaged { .. })),
                        "{at}"
                    );
                }
            }
        }
    }

    #[test]
    fn an_object_opens_with_its_key_under_any_name_and_with_no_other() {
        let object = keys(&[("key", 'a')]).seal(SHOP, "one", &[b"secret".to_vec()]).unwrap();
        assert!(!object.windows(6).any(|part| part == b"secret"));
        assert_eq!(
            keys(&[("key", 'b'), ("old", 'a')]).open(SHOP, "one", "", object.clone(), Vec::new()).unwrap(),
            b"secret"
        );
        assert!(matches!(
            keys(&[("key", 'b')]).open(SHOP, "one", "", object.clone(), Vec::new()),
            Err(Error::WrongKey(_))
        ));
        assert!(matches!(Keys::default().open(SHOP, "one", "", object, Vec::new()), Err(Error::NoKey(_))));
        assert!(Keys::new([("key".to_owned(), b"password".to_vec())].into()).is_err());
    }

    #[test]
    fn an_unencrypted_object_is_refused_unless_that_is_allowed() {
        let object = Keys::default().seal(SHOP, "one", &[b"forged".to_vec()]).unwrap();
        let mut keys = keys(&[("key", 'a')]);
        let error = keys.open(SHOP, "one", "", object.clone(), Vec::new()).unwrap_err();
        assert!(error.is_unreadable() && error.to_string().contains("allowUnencrypted"), "{error}");
        keys.requires_encryption = false;
        assert_eq!(keys.open(SHOP, "one", "", object, Vec::new()).unwrap(), b"forged");
    }

    #[test]
    fn an_object_of_another_archive_with_the_same_key_is_refused() {
        let keys = keys(&[("key", 'a')]);
        let object = keys.seal("shop/2", "one", &[b"other".to_vec()]).unwrap();
        let error = keys.open(SHOP, "one", "", object, Vec::new()).unwrap_err();
        assert!(error.to_string().contains("from the archive shop/2"), "{error}");
    }

    /// Earlier releases pass the whole decrypted content to `unpack`.
    #[test]
    fn earlier_releases_can_decompress_a_labelled_object() {
        let sized = zstd::bulk::compress(b"data", LEVEL).unwrap();
        for frame in [sized, zstd::encode_all(&b"data"[..], LEVEL).unwrap()] {
            assert_eq!(unpack(&[frame, label(SHOP)].concat(), Vec::new()).unwrap(), b"data");
        }
    }
}
