use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair as RsaKey, KeySize};
use aws_lc_rs::signature::{
    ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, RSA_PKCS1_SHA256,
};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use serde_json::json;

use super::*;

/// Logs in with a token that has these further claims. Returns the identity or the error.
async fn log_in(
    key: Value,
    algorithm: &str,
    mut claims: Value,
    sign: impl Fn(&[u8]) -> Vec<u8>,
) -> String {
    let config = OidcConfig {
        issuer: Some("issuer".to_owned()),
        audience: "quipu".to_owned(),
        claim: "email".to_owned(),
        ..OidcConfig::default()
    };
    let issuer = Issuer::new(&config).unwrap();
    issuer.set_keys(&json!({ "keys": [key] })).unwrap();
    for (name, value) in [("iss", json!("issuer")), ("exp", json!(1)), ("email", json!("a@b"))] {
        claims[name] = value;
    }
    let parts = [json!({ "alg": algorithm }), claims].map(|part| BASE64.encode(part.to_string()));
    let signed = parts.join(".");
    let token = format!("{signed}.{}", BASE64.encode(sign(signed.as_bytes())));
    let verified = issuer.verify(&token).await;
    verified.map_or_else(|error| error.to_string(), |verified| verified.identities[0].clone())
}

#[tokio::test]
async fn the_claims_of_common_issuers_are_understood() {
    let key = EcdsaKeyPair::generate(&ECDSA_P521_SHA512_FIXED_SIGNING).unwrap();
    let (x, y) = key.public_key().as_ref()[1..].split_at(66);
    let (x, y) = (BASE64.encode(x), BASE64.encode(y));
    let published = json!({ "kty": "EC", "crv": "P-521", "alg": "ES512", "x": x, "y": y });
    let sign = |text: &[u8]| key.sign(&SystemRandom::new(), text).unwrap().as_ref().to_vec();
    for (claims, expected) in [
        (json!({ "aud": ["other", "quipu"] }), "oidc:a@b"),
        (json!({ "aud": "quipu", "tid": "t", "xms_edov": true }), "oidc:a@b"),
        (json!({ "aud": "quipu", "tid": "t", "xms_edov": false }), "has not verified"),
        (json!({ "aud": "quipu", "tid": "t" }), "optional claim xms_edov"),
        (json!({ "token_use": "access", "client_id": "quipu" }), "oidc:a@b"),
        (json!({ "token_use": "access", "client_id": "other" }), "another audience"),
        (
            json!({ "aud": "other", "token_use": "access", "client_id": "quipu" }),
            "another audience",
        ),
        (json!({ "client_id": "quipu" }), "lacks the claim aud"),
    ] {
        let found = log_in(published.clone(), "ES512", claims.clone(), sign).await;
        assert!(found.contains(expected), "{claims}: {found}");
    }
}

#[tokio::test]
async fn a_modulus_can_begin_with_a_zero() {
    let key = RsaKey::generate(KeySize::Rsa2048).unwrap();
    let public = key.public_key();
    let modulus = [&[0], public.modulus().big_endian_without_leading_zero()].concat();
    let published = json!({ "kty": "RSA", "n": BASE64.encode(modulus), "e": "AQAB" });
    let sign = |text: &[u8]| {
        let mut signature = vec![0; key.public_modulus_len()];
        key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), text, &mut signature).unwrap();
        signature
    };
    assert_eq!(log_in(published, "RS256", json!({ "aud": "quipu" }), sign).await, "oidc:a@b");
}
