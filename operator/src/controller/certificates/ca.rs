//! Certificate authority (CA) rotation in three phases: both CAs are trusted, then the new CA starts signing,
//! then the old CA is no longer trusted. Clients have `ca.overlap` to adapt between phases.

use std::collections::BTreeMap;

use dynamo_tls::files::Files;

use super::CertificatePair;

/// A CA with its successor or predecessor during a rotation. Each `RotatingCa` is stored in its own Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RotatingCa {
    /// The CA that signs now. Its key may be lost, or it may not exist yet.
    pub current: Signer,
    /// The new CA of a rotation, which is already trusted but does not sign yet.
    pub next: Option<Signer>,
    /// Root certificates of the previous CAs that are still trusted.
    pub old: String,
    /// Start of the current rotation phase, in Unix seconds.
    pub since_s: i64,
    /// The value of `spec.security.ca.generation` that the newest CA was created for. Raising that field
    /// starts a CA rotation.
    pub generation: i32,
}

/// A CA or a server certificate, and the root of its chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Signer {
    /// The certificate and private key of the CA or server.
    pub pair: CertificatePair,
    /// The root certificate that verifiers must trust.
    pub root: String,
}

/// A phase transition of a CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationPhase {
    /// A new CA was added to the trust bundle.
    Started,
    /// The new CA started signing.
    Signing,
    /// The old CA was removed from the trust bundle.
    Completed,
}

/// Secret annotation with the start of the current rotation phase.
const SINCE: &str = "dynamo.rs/since";
/// Secret annotation with the `ca.generation` that the newest CA was created for.
const GENERATION: &str = "dynamo.rs/generation";

/// File names in the Secret. The current CA uses the same names as cert-manager.
const CURRENT: [&str; 3] = ["tls.crt", "tls.key", "ca.crt"];
const NEXT: [&str; 3] = ["next.crt", "next.key", "next-ca.crt"];
const OLD: &str = "old-ca.crt";

impl Signer {
    /// Wraps a self-signed CA, which is its own root.
    pub fn root(pair: CertificatePair) -> Self {
        Self {
            root: pair.certificate.clone(),
            pair,
        }
    }

    /// Reads a CA in the Secret layout of cert-manager, which this module also uses.
    /// <https://cert-manager.io/docs/configuration/ca/>
    pub fn read(files: &Files) -> Self {
        Self::read_as(files, CURRENT)
    }

    fn read_as(files: &Files, [certificate, key, root]: [&str; 3]) -> Self {
        let pair = CertificatePair {
            certificate: file_text(files, certificate),
            key: file_text(files, key),
        };
        match file_text(files, root) {
            root if root.is_empty() => Self::root(pair),
            root => Self { pair, root },
        }
    }

    fn write_as(&self, [certificate, key, root]: [&str; 3], files: &mut Files) {
        let texts = [
            (certificate, &self.pair.certificate),
            (key, &self.pair.key),
            (root, &self.root),
        ];
        for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
            files.insert(name.to_owned(), text.clone().into_bytes());
        }
    }
}

/// Returns a file's contents, or an empty string if it is missing or not UTF-8.
pub fn file_text(files: &Files, name: &str) -> String {
    let bytes = files.get(name).cloned().unwrap_or_default();
    String::from_utf8(bytes).unwrap_or_default()
}

impl RotatingCa {
    /// Creates the state of a single CA with no rotation in progress. `generation` is the current
    /// `spec.security.ca.generation`, and `now_s` is the current time in Unix seconds.
    pub fn first(signer: Signer, generation: i32, now_s: i64) -> Self {
        Self {
            current: signer,
            generation,
            since_s: now_s,
            ..Self::default()
        }
    }

    pub fn read(files: &Files, annotations: &BTreeMap<String, String>) -> Self {
        let number = |key: &str| annotations.get(key).and_then(|text| text.parse::<i64>().ok());
        let next = Signer::read_as(files, NEXT);
        Self {
            current: Signer::read(files),
            next: Some(next).filter(|next| !next.pair.certificate.is_empty()),
            old: file_text(files, OLD),
            since_s: number(SINCE).unwrap_or(0),
            generation: number(GENERATION)
                .and_then(|number| i32::try_from(number).ok())
                .unwrap_or(0),
        }
    }

    pub fn write(&self) -> (Files, BTreeMap<String, String>) {
        let mut files = Files::new();
        self.current.write_as(CURRENT, &mut files);
        if let Some(next) = &self.next {
            next.write_as(NEXT, &mut files);
        }
        if !self.old.is_empty() {
            files.insert(OLD.to_owned(), self.old.clone().into_bytes());
        }
        let annotations = [
            (SINCE, self.since_s.to_string()),
            (GENERATION, self.generation.to_string()),
        ];
        (
            files,
            annotations.map(|(key, value)| (key.to_owned(), value)).into(),
        )
    }

    /// Returns the PEM trust bundle: the roots of the current, next and old CAs.
    pub fn trust_bundle(&self) -> String {
        let next = self.next.as_ref().map_or("", |next| next.root.as_str());
        let mut bundle = String::new();
        for root in [&self.current.root, next, &self.old] {
            // Skip duplicates: a renewed CA can have the same root.
            if !bundle.contains(root) {
                bundle.push_str(root);
                if !root.ends_with('\n') {
                    bundle.push('\n');
                }
            }
        }
        bundle
    }

    /// Returns the CA that signs now, or `None` while the current CA's key is lost.
    pub fn signer(&self) -> Option<&CertificatePair> {
        Some(&self.current.pair).filter(|pair| !pair.key.is_empty())
    }

    /// Returns true if a rotation is in progress, and its next phase should have begun by `now_s`.
    pub fn is_rotation_overdue(&self, delays_s: [i64; 2], now_s: i64) -> bool {
        /// Longer than the three minutes in which running members load a Secret.
        const GRACE_S: i64 = 300;
        let is_rotating = self.next.is_some() || !self.old.is_empty();
        is_rotating && now_s >= self.phase_end_s(delays_s).saturating_add(GRACE_S)
    }

    fn phase_end_s(&self, delays_s: [i64; 2]) -> i64 {
        self.since_s
            .saturating_add(delays_s[usize::from(self.next.is_none())])
    }

    /// Advances the CA rotation by at most one phase, and returns the phase that was entered.
    ///
    /// 1. If no rotation is in progress and `replacement` returns a replacement CA, that CA is trusted
    ///    immediately.
    /// 2. The new CA starts signing once `propagated` is true and `delays_s[0]` seconds have passed since
    ///    phase 1.
    /// 3. The old CA is dropped once `propagated` is true and `delays_s[1]` seconds have passed since phase
    ///    2.
    ///
    /// `propagated` is true if all peers have loaded the `trust_bundle` and present certificates signed by
    /// `signer`.
    pub fn advance_rotation<E>(
        &mut self,
        propagated: bool,
        delays_s: [i64; 2],
        now_s: i64,
        replacement: impl FnOnce(&Self) -> Result<Option<Signer>, E>,
    ) -> Result<Option<RotationPhase>, E> {
        let due = propagated && now_s >= self.phase_end_s(delays_s);
        let phase = if let Some(next) = self.next.take_if(|_| due) {
            self.old = std::mem::replace(&mut self.current, next).root;
            RotationPhase::Signing
        } else if self.next.is_some() || !(self.old.is_empty() || due) {
            return Ok(None);
        } else if !self.old.is_empty() {
            self.old.clear();
            RotationPhase::Completed
        } else {
            self.next = replacement(self)?;
            if self.next.is_none() {
                return Ok(None);
            }
            RotationPhase::Started
        };
        self.since_s = now_s;
        Ok(Some(phase))
    }
}
