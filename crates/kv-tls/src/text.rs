//! Decodes text and passwords from files and Secrets, tolerating the encodings and trailing newlines that
//! editors and shells produce.

use std::borrow::Cow;
use std::io::{self, ErrorKind};

/// Strips a file's byte order mark and converts UTF-16 to UTF-8. Other content is returned unchanged.
#[must_use]
pub fn decoded(file: &[u8]) -> Cow<'_, [u8]> {
    let converted = match file {
        [0xef, 0xbb, 0xbf, rest @ ..] => return Cow::Borrowed(rest),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [1..0x80, 0, 1..0x80, 0, ..] => utf16(file, u16::from_le_bytes),
        [0, 1..0x80, 0, 1..0x80, ..] => utf16(file, u16::from_be_bytes),
        _ => None,
    };
    converted.map_or(Cow::Borrowed(file), |text| Cow::Owned(text.into_bytes()))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks() else { return None };
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    // Reject UTF-32, which decodes as UTF-16 with a NUL after each character.
    text.ok().filter(|text| !text.contains('\0'))
}

/// Decodes a UTF-8 or UTF-16 file, stripping any byte order mark.
///
/// # Errors
/// If the file has any other encoding. The error does not include file contents.
pub fn text(file: &[u8]) -> io::Result<String> {
    String::from_utf8(decoded(file).into_owned()).map_err(|_| {
        let advice =
            "the file is neither UTF-8 nor UTF-16; convert it, for example with `iconv -f latin1 -t utf-8 \
             FILE`";
        io::Error::new(ErrorKind::InvalidData, advice)
    })
}

/// Reads a password from a file: its [`text`] without trailing newlines.
///
/// # Errors
/// If the file is not valid text.
pub fn password(file: &[u8]) -> io::Result<String> {
    Ok(text(file)?.trim_end_matches(['\r', '\n']).to_owned())
}

/// Like [`password`], for a password that need not be text.
#[must_use]
pub fn binary_password(file: &[u8]) -> Vec<u8> {
    let mut bytes = decoded(file).into_owned();
    while bytes.pop_if(|byte| b"\r\n".contains(byte)).is_some() {}
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_the_same_however_it_was_saved() {
        for text in ["se sämé ", "se sämé \n", "\u{feff}se sämé ", "\u{feff}se sämé \r\n\r\n"] {
            let wide = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
            for file in [text.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                assert_eq!(password(&file).unwrap(), "se sämé ", "{file:?}");
                assert_eq!(binary_password(&file), "se sämé ".as_bytes(), "{file:?}");
            }
        }
    }

    #[test]
    fn other_encodings_are_refused_and_not_shown() {
        for file in [&b"ses\xe4me\n"[..], b"\xff\xfe\0\0s\0\0\0", b"\xff\xfes\0e"] {
            let error = password(file).unwrap_err().to_string();
            assert!(error.contains("iconv") && !error.contains("ses"), "{error}");
        }
        assert_eq!(binary_password(b"ses\xe4me\n"), b"ses\xe4me");
    }
}
