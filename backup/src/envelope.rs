//! The storage format of an object: compressed with zstd, optionally encrypted, and checksummed.
//!
//! | bytes | contents |
//! |---|---|
//! | 4 | `KVB1` |
//! | 1 | 0 for plaintext, 1 for AES-256-GCM |
//! | 8, 32 | only if encrypted: the ID of the user's key, and the salt from which HKDF-SHA256 derives the per-object key |
//! | any | one zstd frame, followed by the authentication tag if encrypted |
//! | 8 | CRC-64/XZ of the object's name and all preceding bytes, little-endian |
//!
//! The checksum and the tag cover the name, so one object cannot be substituted for another. The checksum
//! distinguishes corruption from a wrong key.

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
const MOST_AT_ONCE: usize = 64 << 20;

pub(crate) const CRC: CrcAlgorithm = CrcAlgorithm::Crc64Xz;

/// The user's encryption keys. If there are none, objects are stored unencrypted.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Keys(BTreeMap<String, Vec<u8>>);

impl Keys {
    /// Reads the keys from the files of a Secret, ignoring trailing newlines.
    pub(crate) fn new(files: BTreeMap<String, Vec<u8>>) -> Result<Self> {
        let keys: BTreeMap<_, _> =
            files.into_iter().map(|(name, file)| (name, kv_tls::binary_password(&file))).collect();
        match keys.get(CURRENT) {
            Some(key) if key.len() >= SHORTEST_KEY => Ok(Self(keys)),
            _ => Err(Error::Credentials(format!(
                "the Secret in encryption.secretRef needs the entry {CURRENT} with at least \
                 {SHORTEST_KEY} random characters; generate them with `openssl rand -base64 32`"
            ))),
        }
    }

    /// Encodes the concatenation of `pieces` for storage under `name`.
    pub(crate) fn seal(&self, name: &str, pieces: &[Vec<u8>]) -> std::io::Result<Vec<u8>> {
        let mut object = [&MAGIC[..], &[VERSION]].concat();
        let mut cipher = None;
        if let Some(key) = self.0.get(CURRENT) {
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

    /// Decodes the object stored under `name`. Error messages refer to it as `shown`.
    pub(crate) fn open(&self, name: &str, shown: &str, mut object: Vec<u8>) -> Result<Vec<u8>> {
        let short = || Error::damaged(shown, "the object is truncated");
        let (rest, sum) = object.split_last_chunk_mut::<8>().ok_or_else(short)?;
        if *sum != checksum(name, rest) {
            return Err(Error::damaged(shown, "its checksum does not match"));
        }
        let (head, rest) = rest.split_first_chunk_mut::<5>().ok_or_else(short)?;
        let frame = match head.strip_prefix(MAGIC) {
            Some([VERSION, PLAIN]) => rest,
            Some([VERSION, ENCRYPTED]) if self.0.is_empty() => return Err(Error::NoKey(shown.to_owned())),
            Some([VERSION, ENCRYPTED]) => {
                let (wanted, rest) = rest.split_first_chunk_mut::<8>().ok_or_else(short)?;
                let (salt, body) = rest.split_first_chunk_mut::<32>().ok_or_else(short)?;
                let cipher = self.0.values().find(|key| id(key) == *wanted).and_then(|key| derive(key, salt));
                let cipher = cipher.ok_or_else(|| Error::WrongKey(shown.to_owned()))?;
                let opened = cipher.open_in_place(nonce(), Aad::from(name), body);
                opened.map_err(|_| Error::damaged(shown, "the object was modified after encryption"))?
            }
            _ => return Err(Error::Later(shown.to_owned())),
        };
        unpack(frame).map_err(|error| Error::damaged(shown, error))
    }
}

/// Decompresses a frame, without extra copies if it declares its content size.
fn unpack(frame: &[u8]) -> std::io::Result<Vec<u8>> {
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten();
    match size.and_then(|size| usize::try_from(size).ok()).filter(|size| *size <= MOST_AT_ONCE) {
        Some(size) => zstd::bulk::decompress(frame, size),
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

    fn keys(all: &[(&str, char)]) -> Keys {
        let file = |letter: char| format!("{}\n", letter.to_string().repeat(32)).into_bytes();
        Keys::new(all.iter().map(|(name, letter)| ((*name).to_owned(), file(*letter))).collect()).unwrap()
    }

    #[test]
    fn any_changed_byte_and_any_other_name_is_noticed() {
        for keys in [Keys::default(), keys(&[("key", 'a')])] {
            let object = keys.seal("one", &[b"some ".to_vec(), b"data".to_vec()]).unwrap();
            assert_eq!(keys.open("one", "", object.clone()).unwrap(), b"some data");
            assert!(matches!(keys.open("two", "", object.clone()), Err(Error::Damaged { .. })));
            for at in 0..object.len() {
                let mut changed = object.clone();
                changed[at] ^= 1;
                for wrong in [changed, object[..at].to_vec()] {
                    assert!(matches!(keys.open("one", "", wrong), Err(Error::Damaged { .. })), "{at}");
                }
            }
        }
    }

    #[test]
    fn an_object_opens_with_its_key_under_any_name_and_with_no_other() {
        let object = keys(&[("key", 'a')]).seal("one", &[b"secret".to_vec()]).unwrap();
        assert!(!object.windows(6).any(|part| part == b"secret"));
        assert_eq!(keys(&[("key", 'b'), ("old", 'a')]).open("one", "", object.clone()).unwrap(), b"secret");
        assert!(matches!(keys(&[("key", 'b')]).open("one", "", object.clone()), Err(Error::WrongKey(_))));
        assert!(matches!(Keys::default().open("one", "", object), Err(Error::NoKey(_))));
        assert!(Keys::new([("key".to_owned(), b"password".to_vec())].into()).is_err());
    }
}
