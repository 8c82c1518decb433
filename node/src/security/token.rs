//! Offline verification of service account tokens, which are JSON Web Tokens (RFC 7519).
//!
//! The signing key determines the algorithm (RS256, ES256 or ES384), so a token cannot choose how it is
//! verified. Kubernetes can also sign with P-521 keys, which `ring` does not support
//! (`signerFromECDSAPrivateKey` in
//! <https://github.com/kubernetes/kubernetes/blob/master/pkg/serviceaccount/jwt.go>). The operator reports
//! that case.

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use dynamo_core::access::Caller;
use dynamo_tls::nodes::Policy;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, EcdsaVerificationAlgorithm, RSA_PKCS1_2048_8192_SHA256,
    RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde::{Deserialize, de::DeserializeOwned};

/// The tolerated clock skew. Kubernetes tolerates the same: go-jose's `DefaultLeeway`, used by
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/serviceaccount/claims.go>.
const LEEWAY_S: u64 = 60;
/// The prefix of the `sub` claim in a service account token: `MakeUsername` in Kubernetes' `claims.go`.
const SUBJECT: &str = "system:serviceaccount:";

/// A token verifier: the trusted signing keys, and the required issuer and audience.
pub(super) struct Tokens {
    keys: Vec<SigningKey>,
    issuer: String,
    audience: String,
}

struct SigningKey {
    id: Option<String>,
    /// The `alg` header value that tokens signed with this key must have.
    algorithm: &'static str,
    public: PublicKey,
}

enum PublicKey {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// The curve's algorithm and the uncompressed public point.
    Ecdsa(&'static EcdsaVerificationAlgorithm, Vec<u8>),
}

/// A JSON Web Key Set (RFC 7517). Keys of unsupported types are ignored.
#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Jwk>,
}

#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Critical extensions (RFC 7515, 4.1.11). None is supported, so a token with this field is rejected.
    crit: Option<serde_json::Value>,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    aud: Audience,
    sub: String,
    exp: u64,
    #[serde(default)]
    nbf: u64,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Several(Vec<String>),
}

impl Tokens {
    /// Creates the verifier from the security policy.
    ///
    /// # Errors
    /// If `tokenKeys` is not a JSON Web Key Set.
    pub(super) fn of(policy: &Policy) -> anyhow::Result<Self> {
        let keys = if policy.token_keys.is_null() {
            Vec::new()
        } else {
            KeySet::deserialize(&policy.token_keys).context("tokenKeys")?.keys
        };
        Ok(Self {
            keys: keys.into_iter().filter_map(SigningKey::of).collect(),
            issuer: policy.token_issuer.clone(),
            audience: policy.audience.clone(),
        })
    }

    /// Verifies the value of an `authorization` header. Returns the caller and the token's expiry in Unix
    /// seconds, including the leeway.
    ///
    /// # Errors
    /// The reason for the rejection. It reveals nothing about the claims unless the signature is valid.
    pub(super) fn check(&self, authorization: &[u8], now_s: u64) -> Result<(Caller, u64), String> {
        let malformed = || "not a service account token".to_owned();
        let text = str::from_utf8(authorization).map_err(|_| malformed())?;
        let token = text
            .split_once(' ')
            .filter(|(kind, _)| kind.eq_ignore_ascii_case("bearer"));
        let (_, token) = token.ok_or("it must be sent as \"authorization: Bearer TOKEN\"")?;
        let (signed, signature) = token.trim().rsplit_once('.').ok_or_else(malformed)?;
        let (header, claims) = signed.split_once('.').ok_or_else(malformed)?;
        let header: Header = json(header).ok_or_else(malformed)?;
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| malformed())?;
        let signs = |key: &SigningKey| key.is(&header) && key.verify(signed.as_bytes(), &signature);
        if header.crit.is_some() || !self.keys.iter().any(signs) {
            return Err("not signed by a key that this cluster trusts".to_owned());
        }
        let claims: Claims = json(claims).ok_or_else(malformed)?;
        let until_s = claims.exp.saturating_add(LEEWAY_S);
        if until_s <= now_s {
            return Err("it has expired".to_owned());
        }
        if claims.nbf > now_s.saturating_add(LEEWAY_S) {
            return Err("it is not valid yet; check for clock skew".to_owned());
        }
        if claims.iss != self.issuer {
            return Err("its issuer is not trusted".to_owned());
        }
        if !claims.aud.has(&self.audience) {
            return Err(format!("it is not for audience {}", self.audience));
        }
        let account = claims.sub.strip_prefix(SUBJECT);
        let (namespace, name) = account
            .and_then(|account| account.split_once(':'))
            .ok_or_else(malformed)?;
        let caller = Caller::ServiceAccount {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        Ok((caller, until_s))
    }
}

fn json<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

impl SigningKey {
    fn of(jwk: Jwk) -> Option<Self> {
        let bytes = |field: Option<String>| URL_SAFE_NO_PAD.decode(field?).ok();
        let (algorithm, curve) = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("RSA", _) => ("RS256", None),
            ("EC", Some("P-256")) => ("ES256", Some(&ECDSA_P256_SHA256_FIXED)),
            ("EC", Some("P-384")) => ("ES384", Some(&ECDSA_P384_SHA384_FIXED)),
            _ => return None,
        };
        let public = match curve {
            Some(curve) => PublicKey::Ecdsa(curve, [&[4][..], &bytes(jwk.x)?, &bytes(jwk.y)?].concat()),
            None => PublicKey::Rsa {
                n: bytes(jwk.n)?,
                e: bytes(jwk.e)?,
            },
        };
        Some(Self {
            id: jwk.kid,
            algorithm,
            public,
        })
    }

    /// Returns true if the token header's algorithm and key id match this key.
    fn is(&self, header: &Header) -> bool {
        let same = self
            .id
            .as_ref()
            .zip(header.kid.as_ref())
            .is_none_or(|(id, kid)| id == kid);
        same && header.alg == self.algorithm
    }

    fn verify(&self, signed: &[u8], signature: &[u8]) -> bool {
        match &self.public {
            PublicKey::Rsa { n, e } => RsaPublicKeyComponents { n, e }
                .verify(&RSA_PKCS1_2048_8192_SHA256, signed, signature)
                .is_ok(),
            PublicKey::Ecdsa(curve, point) => UnparsedPublicKey::new(*curve, point)
                .verify(signed, signature)
                .is_ok(),
        }
    }
}

impl Audience {
    fn has(&self, audience: &str) -> bool {
        match self {
            Self::One(one) => one == audience,
            Self::Several(several) => several.iter().any(|one| one == audience),
        }
    }
}

#[cfg(test)]
mod tests;
