//! How one CA gives way to the next: everybody trusts both, then the new one signs, then the old one is
//! forgotten. Clients have `ca.overlap` for each.

use std::collections::BTreeMap;

use dynamo_tls::files::Files;

use super::Pair;

/// A CA and what it gives way to, or took the place of. It stands in a Secret of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authority {
    /// The CA that signs now. Its key may be lost, and it may not be there yet.
    pub current: Signer,
    /// The CA that will sign next.
    pub next: Option<Signer>,
    /// Roots of the CAs that signed before.
    pub old: String,
    /// Since when it stands as it does, in seconds since 1970.
    pub since_s: i64,
    /// `ca.generation` that the newest of them was made for.
    pub generation: i32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Signer {
    /// Its certificate and key.
    pub pair: Pair,
    /// What others have to trust.
    pub root: String,
}

/// What has become of a CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// There is another one, which everybody is to trust from now on.
    Begun,
    /// The new one signs.
    Signs,
    /// The old one is forgotten.
    Completed,
}

/// Annotation of the Secret: since when its CAs stand as they do.
const SINCE: &str = "dynamo.rs/since";
/// Annotation of the Secret: `ca.generation` that its newest CA was made for.
const GENERATION: &str = "dynamo.rs/generation";

/// Files of the Secret: first those that cert-manager writes, too.
const CURRENT: [&str; 3] = ["tls.crt", "tls.key", "ca.crt"];
const NEXT: [&str; 3] = ["next.crt", "next.key", "next-ca.crt"];
const OLD: &str = "old-ca.crt";

impl Signer {
    /// One that signs its own certificate.
    pub fn root(pair: Pair) -> Self {
        Self {
            root: pair.certificate.clone(),
            pair,
        }
    }

    /// As cert-manager writes it, and this module.
    /// <https://cert-manager.io/docs/configuration/ca/>
    pub fn read(files: &Files) -> Self {
        Self::read_as(files, CURRENT)
    }

    fn read_as(files: &Files, [certificate, key, root]: [&str; 3]) -> Self {
        let pair = Pair {
            certificate: text(files, certificate),
            key: text(files, key),
        };
        match text(files, root) {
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

/// A file; empty if it is not there or no text.
pub fn text(files: &Files, name: &str) -> String {
    let bytes = files.get(name).cloned().unwrap_or_default();
    String::from_utf8(bytes).unwrap_or_default()
}

impl Authority {
    /// The first one: nobody knows another.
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
            old: text(files, OLD),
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

    /// All that others have to trust, as PEM.
    pub fn trusted(&self) -> String {
        let next = self.next.as_ref().map_or("", |next| next.root.as_str());
        let mut trusted = String::new();
        for root in [&self.current.root, next, &self.old] {
            // A CA that was renewed with the same root.
            if !trusted.contains(root) {
                trusted.push_str(root);
                if !root.ends_with('\n') {
                    trusted.push('\n');
                }
            }
        }
        trusted
    }

    /// The CA that can sign now. While the key of the present one is lost, nobody can.
    pub fn signer(&self) -> Option<&Pair> {
        Some(&self.current.pair).filter(|pair| !pair.key.is_empty())
    }

    /// Takes the next turn, if it is due. `spread`: all that are to trust `trusted` do, and show what
    /// `signer` has signed. `waits_s`: how long the next one waits before it signs, and the old one before it
    /// is forgotten. `another`: the CA that is to replace the present one, if any.
    pub fn turn<E>(
        &mut self,
        spread: bool,
        waits_s: [i64; 2],
        now_s: i64,
        another: impl FnOnce(&Self) -> Result<Option<Signer>, E>,
    ) -> Result<Option<Turn>, E> {
        let wait_s = waits_s[usize::from(self.next.is_none())];
        let due = spread && now_s >= self.since_s.saturating_add(wait_s);
        let turn = if let Some(next) = self.next.take_if(|_| due) {
            self.old = std::mem::replace(&mut self.current, next).root;
            Turn::Signs
        } else if self.next.is_some() || !(self.old.is_empty() || due) {
            return Ok(None);
        } else if !self.old.is_empty() {
            self.old.clear();
            Turn::Completed
        } else {
            self.next = another(self)?;
            if self.next.is_none() {
                return Ok(None);
            }
            Turn::Begun
        };
        self.since_s = now_s;
        Ok(Some(turn))
    }
}
