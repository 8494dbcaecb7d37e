//! Key files, which hold a repository's master key under a password, and the file `config`.

use drover_proto::ApiError;
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::id::{Id, random};
use super::seal::Cipher;
use super::{base64_bytes, damaged, from_json, to_json};

/// The largest key file or `config`, in bytes.
pub const FILE_BYTES_MAX: usize = 16 << 10;
/// The scrypt cost parameter. It is low, because passwords are 256 random bits and cannot be guessed.
const SCRYPT_N: u64 = 1024;
/// Limits on the scrypt cost of a key file. Keys from `restic key add` are within them.
const SCRYPT_BYTES_MAX: u64 = 64 << 20;
const SCRYPT_FACTOR_MAX: u32 = 64;
/// An irreducible polynomial of degree 53. restic requires it in `config`; Drover uses fixed-size blocks instead.
const CHUNKER_POLYNOMIAL: &str = "3da3358b4dc173";

/// The key that encrypts all other files.
pub struct MasterKey([u8; 64]);

#[derive(Serialize, Deserialize)]
struct KeyFile {
    #[serde(skip_deserializing)]
    created: String,
    kdf: String,
    #[serde(rename = "N")]
    n: u64,
    r: u32,
    p: u32,
    #[serde(with = "base64_bytes")]
    salt: Vec<u8>,
    #[serde(with = "base64_bytes")]
    data: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct KeyData {
    mac: MacKey,
    #[serde(with = "base64_bytes")]
    encrypt: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct MacKey {
    #[serde(with = "base64_bytes")]
    k: Vec<u8>,
    #[serde(with = "base64_bytes")]
    r: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Config {
    version: u32,
    id: Id,
    chunker_polynomial: String,
}

impl KeyFile {
    fn cipher(&self, password: &str) -> Result<Cipher, ApiError> {
        let factors = 1..=SCRYPT_FACTOR_MAX;
        let is_bounded = self.kdf == "scrypt"
            && self.n.is_power_of_two()
            && factors.contains(&self.r)
            && factors.contains(&self.p)
            && self.n.saturating_mul(128 * u64::from(self.r)) <= SCRYPT_BYTES_MAX;
        let parameters = is_bounded.then(|| scrypt::Params::new(self.n.ilog2() as u8, self.r, self.p).ok());
        let parameters = parameters.flatten();
        let parameters = parameters.ok_or_else(|| damaged("its key derivation is unknown or too costly"))?;
        let mut key = [0; 64];
        let derived = scrypt::scrypt(password.as_bytes(), &self.salt, &parameters, &mut key);
        derived.expect("scrypt can derive 64 bytes");
        Ok(Cipher::new(&key))
    }
}

impl MasterKey {
    /// The key of a new repository. It is derived, so that two workers that create one repository at once agree on it.
    pub fn derive(password: &str, repository: &str) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA512, password.as_bytes());
        let mut key = [0; 64];
        key.copy_from_slice(hmac::sign(&secret, format!("master key of {repository}").as_bytes()).as_ref());
        Self(key)
    }

    /// Opens a key file. `None`: the password does not match.
    pub fn from_file(json: &[u8], password: &str) -> Result<Option<Self>, ApiError> {
        let mut file: KeyFile = from_json(json)?;
        let Ok(json) = file.cipher(password)?.decrypt(&mut file.data) else {
            return Ok(None);
        };
        let KeyData { mac, encrypt } = from_json(json)?;
        let key = [encrypt, mac.k, mac.r].concat().try_into();
        let key = key.map_err(|_| damaged("its master key has the wrong length"))?;
        Ok(Some(Self(key)))
    }

    pub fn to_file(&self, password: &str) -> Result<Vec<u8>, ApiError> {
        let mut file = KeyFile {
            created: jiff::Timestamp::now().to_string(),
            kdf: "scrypt".into(),
            n: SCRYPT_N,
            r: 8,
            p: 1,
            salt: random::<64>().into(),
            data: Vec::new(),
        };
        let data = KeyData {
            encrypt: self.0[..32].into(),
            mac: MacKey {
                k: self.0[32..48].into(),
                r: self.0[48..].into(),
            },
        };
        file.data = file.cipher(password)?.encrypt(&to_json(&data));
        Ok(to_json(&file))
    }

    pub fn cipher(&self) -> Cipher {
        Cipher::new(&self.0)
    }
}

/// The file `config` of a new repository.
pub fn new_config(cipher: &Cipher) -> Vec<u8> {
    cipher.encrypt(&to_json(&Config {
        version: 2,
        id: Id(random()),
        chunker_polynomial: CHUNKER_POLYNOMIAL.into(),
    }))
}

pub fn check_config(cipher: &Cipher, mut sealed: Vec<u8>) -> Result<(), ApiError> {
    match from_json::<Config>(cipher.decrypt(&mut sealed)?)?.version {
        2 => Ok(()),
        version => Err(damaged(format!("it has version {version} instead of 2"))),
    }
}
