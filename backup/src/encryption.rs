//! Encryption of backups to [age](https://age-encryption.org/v1) public keys.
//!
//! Each block of a data file is one age file, and so is the confidential part of the manifest. File names,
//! sizes and checksums stay readable, so that listing, pruning and corruption checks need no private key.
//!
//! The tail of an unencrypted file has hashes of keys, which anyone could test against guessed keys. The tail
//! of an encrypted file has *tokens* instead: see [`index`].

use std::{
    fmt,
    io::{Read as _, Write as _},
    sync::Arc,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, Kind},
    manifest::{Backup, Bucket, ENCRYPTED_FORMAT, Encryption},
};

pub mod index;

mod keys;

use index::IndexKey;
pub use keys::{Identities, Recipients, has_private_key};

/// The confidential part of a manifest.
#[derive(Serialize, Deserialize)]
struct Sealed {
    index_key: [u8; 32],
    buckets: Vec<Bucket>,
}

/// Encrypts the backups of one cluster to one set of recipients.
#[derive(Clone)]
pub struct Encrypter {
    recipients: Arc<Recipients>,
    pub(crate) index_key: IndexKey,
}

impl Encrypter {
    /// Creates an encrypter for the backups of the cluster with the ID `cluster`.
    pub fn new(recipients: Recipients, cluster: &str) -> Self {
        Self {
            index_key: IndexKey::derive(cluster, recipients.public_keys()),
            recipients: Arc::new(recipients),
        }
    }

    /// Marks `backup` as encrypted, and stores the bucket policies `buckets` in its confidential part.
    ///
    /// # Errors
    /// Fails if encryption fails.
    pub fn seal(&self, backup: &mut Backup, buckets: Vec<Bucket>) -> Result<(), Error> {
        let index_key = self.index_key.to_bytes();
        let json = serde_json::to_vec(&Sealed { index_key, buckets }).map_err(encryption_failed)?;
        backup.encryption = Some(Encryption {
            key_id: self.index_key.id(),
            recipients: self.recipients.public_keys().map(keys::abbreviate).collect(),
            sealed: BASE64_STANDARD.encode(self.encrypt(&json)?),
        });
        backup.format = ENCRYPTED_FORMAT;
        backup.buckets.clear();
        Ok(())
    }

    /// Returns `plaintext` as an age file with a new random file key.
    pub(crate) fn encrypt(&self, plaintext: &[u8]) -> Result<Vec<u8>, Error> {
        let encryptor = self.recipients.encryptor().map_err(encryption_failed)?;
        let mut writer = encryptor.wrap_output(Vec::new()).map_err(encryption_failed)?;
        writer.write_all(plaintext).map_err(encryption_failed)?;
        writer.finish().map_err(encryption_failed)
    }
}

fn encryption_failed(cause: impl fmt::Display) -> Error {
    Error::new(Kind::Other, format!("cannot encrypt the backup: {cause}"))
}

/// Decrypts the data files of one backup.
#[derive(Clone)]
pub struct Decrypter {
    identities: Arc<Identities>,
    pub(crate) index_key: IndexKey,
}

impl Decrypter {
    /// Decrypts the confidential part of `backup`, fills in its bucket policies, and returns the decrypter
    /// for its files. Returns `None` if the backup is not encrypted.
    ///
    /// All files of a backup have the same recipients as its manifest, so success proves that `identities`
    /// can decrypt the whole backup.
    ///
    /// # Errors
    /// Returns [`Kind::Key`] if `identities` is `None` or has no matching private key.
    pub fn unseal(backup: &mut Backup, identities: Option<Identities>) -> Result<Option<Self>, Error> {
        let Some(encryption) = &backup.encryption else {
            return Ok(None);
        };
        let name = format!("backup {}", backup.number);
        let key_error = |cause: &str| {
            let recipients = encryption.recipients.join(", ");
            Error::new(
                Kind::Key,
                format!("{name} is encrypted to {recipients}, but {cause}"),
            )
            .with_hint("pass a file with a matching private key: --identity-file FILE")
        };
        let identities = identities.ok_or_else(|| key_error("no private key was given"))?;
        let sealed = BASE64_STANDARD.decode(&encryption.sealed);
        let sealed = sealed.map_err(|error| Error::damaged(&name, error))?;
        let json = decrypt(&identities, &sealed).map_err(|error| match error {
            age::DecryptError::NoMatchingKeys => key_error(&format!(
                "the identity file has only the private key for {}",
                identities.abbreviations().join(", ")
            )),
            error => Error::damaged(&name, format!("its manifest cannot be decrypted: {error}")),
        })?;
        let sealed: Sealed = serde_json::from_slice(&json).map_err(|error| Error::damaged(&name, error))?;
        backup.buckets = sealed.buckets;
        Ok(Some(Self {
            identities: Arc::new(identities),
            index_key: IndexKey::from_bytes(sealed.index_key),
        }))
    }

    /// Decrypts an age file. Returns `None` if it is corrupt or has other recipients.
    pub(crate) fn decrypt(&self, ciphertext: &[u8]) -> Option<Vec<u8>> {
        decrypt(&self.identities, ciphertext).ok()
    }
}

/// Decrypts a whole age file. The reader authenticates each 64 KiB chunk, and fails if the last chunk is
/// missing: `StreamReader::decrypt_chunk` in <https://docs.rs/age/0.13.0/src/age/primitives/stream.rs.html>.
fn decrypt(identities: &Identities, ciphertext: &[u8]) -> Result<Vec<u8>, age::DecryptError> {
    let mut reader = age::Decryptor::new_buffered(ciphertext)?.decrypt(identities.private_keys())?;
    let mut plaintext = Vec::with_capacity(ciphertext.len());
    reader.read_to_end(&mut plaintext)?;
    Ok(plaintext)
}

impl fmt::Debug for Encrypter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encrypter").finish_non_exhaustive()
    }
}

impl fmt::Debug for Decrypter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decrypter").finish_non_exhaustive()
    }
}
