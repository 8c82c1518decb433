//! Parses age public keys (*recipients*) and private keys (*identities*).
//!
//! Errors never quote their input, because any input may be a private key. `age::IdentityFile` is not used,
//! because it rejects byte order marks and surrounding spaces, and does not explain what a rejected line is:
//! `parse_identities` in <https://docs.rs/age/0.13.0/src/age/identity.rs.html>.
#![expect(
    deprecated,
    reason = "age deprecates X25519 keys, but `age-keygen` creates them by default"
)]

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use age::{pq, x25519};

use crate::error::{Error, Kind};

/// Maximum size of a key file in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Number of final characters of a public key that manifests and messages show.
const ABBREVIATION_CHARS: usize = 8;
const PRIVATE_KEY_PREFIX: &str = "AGE-SECRET-KEY-";
const RECIPIENT_HINT: &str =
    "a recipient is a public key (age1...); `age-keygen -y FILE` prints it for a private key file";
const IDENTITY_HINT: &str =
    "an identity file has a line that starts with AGE-SECRET-KEY-, as written by `age-keygen -o FILE`";

type PublicKey = Box<dyn age::Recipient + Send + Sync>;
type PrivateKey = Box<dyn age::Identity + Send + Sync>;

/// A non-empty set of public keys to encrypt to, by their canonical text.
pub struct Recipients(BTreeMap<String, PublicKey>);

impl Recipients {
    /// Parses the public keys in `values` and in `files`. Returns `None` if both lists are empty.
    ///
    /// # Errors
    /// Fails if a value or a line is not a supported public key, or if a file is unreadable or has no key.
    pub fn load(values: &[String], files: &[PathBuf]) -> Result<Option<Self>, Error> {
        let invalid = |message: String| Error::new(Kind::Key, message).with_hint(RECIPIENT_HINT);
        let mut keys = BTreeMap::new();
        for (number, value) in (1..).zip(values) {
            let parsed = parse_public_key(value.trim());
            let (text, key) = parsed.map_err(|cause| invalid(format!("recipient {number} {cause}")))?;
            keys.insert(text, key);
        }
        for path in files {
            let lines = read_key_lines(path)?;
            if lines.is_empty() {
                return Err(invalid(format!("{} contains no public key", path.display())));
            }
            for (number, line) in lines {
                let (text, key) = parse_public_key(&line)
                    .map_err(|cause| invalid(format!("line {number} of {} {cause}", path.display())))?;
                keys.insert(text, key);
            }
        }
        if keys.is_empty() {
            return Ok(None);
        }
        let recipients = Self(keys);
        match recipients.encryptor() {
            Ok(_) => Ok(Some(recipients)),
            // A classic recipient would defeat the protection of a post-quantum recipient: `Recipient` in
            // https://docs.rs/age/0.13.0/src/age/native/pq.rs.html
            Err(age::EncryptError::IncompatibleRecipients { .. }) => Err(Error::new(
                Kind::Key,
                "post-quantum recipients (age1pq1...) cannot be combined with classic recipients",
            )),
            Err(error) => Err(invalid(error.to_string())),
        }
    }

    /// Returns the canonical text of each public key, sorted.
    pub(super) fn public_keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(super) fn encryptor(&self) -> Result<age::Encryptor, age::EncryptError> {
        age::Encryptor::with_recipients(self.0.values().map(|key| key.as_ref() as &dyn age::Recipient))
    }
}

/// A non-empty set of private keys, by the canonical text of their public keys.
pub struct Identities(BTreeMap<String, PrivateKey>);

impl Identities {
    /// Reads the private keys in the file `path`. Public keys in the file are ignored.
    ///
    /// # Errors
    /// Fails if the file is unreadable, has no private key, or has a line that is not a supported key.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let invalid = |message: String| Error::new(Kind::Key, message).with_hint(IDENTITY_HINT);
        let lines = read_key_lines(path)?;
        let mut keys = BTreeMap::new();
        for (number, line) in lines.iter().filter(|(_, line)| parse_public_key(line).is_err()) {
            let (public_key, key) = parse_private_key(line)
                .map_err(|cause| invalid(format!("line {number} of {} {cause}", path.display())))?;
            keys.insert(public_key, key);
        }
        if keys.is_empty() {
            let contents = if lines.is_empty() {
                "no key"
            } else {
                "only public keys"
            };
            return Err(invalid(format!("{} contains {contents}", path.display())));
        }
        Ok(Self(keys))
    }

    pub(super) fn private_keys(&self) -> impl Iterator<Item = &dyn age::Identity> {
        self.0.values().map(|key| key.as_ref() as &dyn age::Identity)
    }

    /// Returns the abbreviated public key of each private key.
    pub(super) fn abbreviations(&self) -> Vec<String> {
        self.0.keys().map(|key| abbreviate(key)).collect()
    }
}

/// Shortens a canonical public key to its last characters, which let a user recognize the key but are too few
/// to reconstruct it.
pub(super) fn abbreviate(public_key: &str) -> String {
    let end = &public_key[public_key.len().saturating_sub(ABBREVIATION_CHARS)..];
    format!("age1...{end}")
}

/// Returns a public key with its canonical text. An error completes a sentence about the input.
fn parse_public_key(text: &str) -> Result<(String, PublicKey), &'static str> {
    if has_private_key(text) {
        return Err("is a private key, but creating a backup needs only the public key");
    }
    let lowercase = text.to_ascii_lowercase();
    if let Ok(key) = lowercase.parse::<x25519::Recipient>() {
        // age panics when it encrypts to the all-zero key, whose 52 Bech32 digits are all `q`:
        // `wrap_file_key` in https://docs.rs/age/0.13.0/src/age/native/x25519.rs.html
        if lowercase.starts_with(&format!("age1{}", "q".repeat(52))) {
            return Err("is the all-zero placeholder, which has no private key");
        }
        return Ok((key.to_string(), Box::new(key)));
    }
    if let Ok(key) = lowercase.parse::<pq::Recipient>() {
        return Ok((key.to_string(), Box::new(key)));
    }
    Err(match lowercase.as_str() {
        "" => "is empty",
        key if key.starts_with("ssh-") => "is an SSH key, which is not supported",
        key if key.starts_with("age1") && key.contains(char::is_whitespace) => {
            "has more text after the public key; give each key separately"
        }
        key if key.starts_with("age1") => {
            "is a mistyped or truncated public key, or the key of an age plugin, which is not supported"
        }
        _ => "is not an age public key",
    })
}

/// Returns a private key with the canonical text of its public key. An error completes a sentence about the
/// input.
fn parse_private_key(text: &str) -> Result<(String, PrivateKey), &'static str> {
    let uppercase = text.to_ascii_uppercase();
    if let Ok(key) = uppercase.parse::<x25519::Identity>() {
        return Ok((key.to_public().to_string(), Box::new(key)));
    }
    if let Ok(key) = uppercase.parse::<pq::Identity>() {
        return Ok((key.to_public().to_string(), Box::new(key)));
    }
    Err(match uppercase.as_str() {
        key if key.starts_with(PRIVATE_KEY_PREFIX) => "is a mistyped or truncated private key",
        key if key.starts_with("AGE-PLUGIN-") => "is the key of an age plugin, which is not supported",
        key if key.starts_with("AGE-ENCRYPTION.ORG/") || key.contains("BEGIN AGE ENCRYPTED FILE") => {
            "starts an encrypted key file; decrypt the file first with `age --decrypt`"
        }
        key if key.contains("PRIVATE KEY") => "starts an SSH or PEM key, which is not supported",
        _ => "is not an age private key",
    })
}

/// Returns true if `text` may contain a private key, and must therefore not be printed.
pub fn has_private_key(text: &str) -> bool {
    let text = text.to_ascii_uppercase();
    text.contains(PRIVATE_KEY_PREFIX) || text.contains("PRIVATE KEY-----")
}

/// Returns the lines of a key file with their numbers, without comments, surrounding spaces and blank lines.
fn read_key_lines(path: &Path) -> Result<Vec<(usize, String)>, Error> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if let Err(error) = read {
        let message = if has_private_key(&path.to_string_lossy()) {
            "a private key was given instead of the name of a key file".to_owned()
        } else {
            format!("cannot read {}: {error}", path.display())
        };
        return Err(Error::new(Kind::Key, message));
    }
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let message = format!("{} is not a key file: it is larger than 1 MiB", path.display());
        return Err(Error::new(Kind::Key, message));
    }
    let text = decode_text(&bytes).replace("\r\n", "\n");
    let lines = (1..).zip(text.split(['\n', '\r'])).filter_map(|(number, line)| {
        // Concatenated files can have a byte order mark on any line.
        let line = line.trim_start_matches('\u{feff}');
        let line = line.split_once('#').map_or(line, |(key, _)| key).trim();
        // `age-keygen` prints this label before the public key.
        let line = line.strip_prefix("Public key:").unwrap_or(line).trim_start();
        (!line.is_empty()).then(|| (number, line.to_owned()))
    });
    Ok(lines.collect())
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which is what `>` writes in Windows PowerShell.
fn decode_text(bytes: &[u8]) -> String {
    let to_unit = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().copied().map(to_unit).collect();
    String::from_utf16_lossy(&units)
}
