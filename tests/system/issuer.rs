//! An OpenID Connect issuer on the loopback interface.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use quipu::types::now_ms;
use serde_json::{Value, json};
use tokio::net::TcpListener;

/// The identity of the issuer's tokens.
pub(crate) const IDENTITY: &str = "oidc:shop@example.org";

#[derive(Clone)]
pub(crate) struct Issuer {
    address: SocketAddr,
    /// The published keys. The last key signs. Without a key, the issuer answers each request with
    /// an error.
    pub(crate) keys: Arc<Mutex<Vec<Key>>>,
}

pub(crate) struct Key {
    pub(crate) id: String,
    pub(crate) pair: rcgen::KeyPair,
}

impl Key {
    pub(crate) fn new() -> Self {
        Self {
            id: uuid::Uuid::new_v4().to_string(),
            pair: rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        }
    }

    pub(crate) fn sign(&self, claims: &Value) -> String {
        let header = Header { kid: Some(self.id.clone()), ..Header::new(Algorithm::ES256) };
        let key = EncodingKey::from_ec_der(self.pair.serialized_der());
        jsonwebtoken::encode(&header, claims, &key).unwrap()
    }

    fn published(&self) -> Value {
        let (x, y) = self.pair.public_key_raw()[1..].split_at(32);
        json!({
            "kty": "EC",
            "crv": "P-256",
            "kid": self.id,
            "x": URL_SAFE_NO_PAD.encode(x),
            "y": URL_SAFE_NO_PAD.encode(y),
        })
    }
}

impl Issuer {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let issuer = Self { address, keys: Arc::new(Mutex::new(vec![Key::new()])) };
        let serving = issuer.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let issuer = serving.clone();
                let service = service_fn(move |request: http::Request<_>| {
                    std::future::ready(Ok::<_, Infallible>(issuer.respond(request.uri().path())))
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        issuer
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the claims of a token that expires after some seconds.
    pub(crate) fn claims(&self, seconds: i64) -> Value {
        let subject = IDENTITY.trim_start_matches("oidc:");
        let now = now_ms() / 1000;
        json!({"iss": self.url(), "aud": "quipu", "sub": subject, "iat": now, "exp": now + seconds})
    }

    pub(crate) fn sign(&self, claims: &Value) -> String {
        self.keys.lock().unwrap().last().unwrap().sign(claims)
    }

    pub(crate) fn token(&self, seconds: i64) -> String {
        self.sign(&self.claims(seconds))
    }

    fn respond(&self, path: &str) -> http::Response<String> {
        let keys: Vec<_> = self.keys.lock().unwrap().iter().map(Key::published).collect();
        let (status, body) = match path {
            _ if keys.is_empty() => (503, Value::Null),
            "/.well-known/openid-configuration" => {
                (200, json!({"issuer": self.url(), "jwks_uri": format!("{}/keys", self.url())}))
            }
            "/keys" => (200, json!({"keys": keys})),
            "/token" => (200, json!({"access_token": self.token(600)})),
            "/short-token" => (200, json!({"access_token": self.token(10)})),
            _ => (404, Value::Null),
        };
        let response = http::Response::builder().header("content-type", "application/json");
        response.status(status).body(body.to_string()).unwrap()
    }
}
