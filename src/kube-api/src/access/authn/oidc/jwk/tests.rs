//! Tests JSON Web Keys against signatures of the text `header.claims` that OpenSSL has made with one RSA and one P-384
//! key.

use serde_json::json;

use super::*;

const MESSAGE: &[u8] = b"header.claims";

const MODULUS: &str = "oFM_NHDJcRhvSFf4QPezm-K43qTy8dShhLxwDMjBSNL8KAyeAR1fhjScmmAtY2k1gQlY7SJw3WOYwrV6nZikA82MfHrniX5Bq3w9LGqxwZWgsOdh5eJnnLizRm6QKVD75rbTUXLJFWM1xx47-olk9qW-QBpRIQ-ybrH36slSHrdbCZ49JHrocIlBZZgfrT2b6ah45v1SERJP8MxZdFeDtlY0Df7KMNdLA6NDOwFTmei7TEyQAIx7oqKyEkPoA8CCpC2dyaXJS1F9_cw_nRspEGTMgvr8Q8Von40MY_tl41tIjt6DAi1zXbGZylV11phbAm1CPkmdRP8IJkoWMP9jPQ";
const RS256: &str = "m3PtgKYfFhNBrKd11AA9RtgvisXYHH903fIGBeBZkkXJk3rixcqcNdvBMiUeDnnC8LohpgVap54EYBa4E59uFNgjvyIPVBzhYd4xRJ0aE4Wup-nsHiAVDKcB9oWRIwuUIoHLRoJD6pjLDox1Y9VZsMTKgtf_L8VZgEMBf_qXAKr7FzGpkURYG3tCfj0Y_ZZb3pe2yb5IOGKi8jrvDKgmx66fIGwy3vuaPb7N3yPrsef1CvldKk5xv85K58S_cF3i76QDJcCB_CSVkR-NkoJyFfWDlFGgI3pzZ5bUvTMvylDK0uN_vCbml1vvjmy7NeLJfLqViixTpRPhz2leofvo6w";
const PS256: &str = "FmhTq3VAZpnssgGfmywGP3bGLK-_wZp8IgADyP3av9MPN2hQZlIFjRc6UnxlSruLU7-FeflDr-Kj-GlR6P8k8sdUPYmQz19lnAXSIbLzrgi4fAP4hFTaZRRvENUyI2Gq6PAW_gKm1YOephWFpn53ZvGxPRkhO_EjKjI-uwSh0i4do_EueIFcT-84exGlYKIWUNEA20xt6HWTinNi69zEGw_hFJitNj-Z7ANtAj2k_HiG8T_ws9MsJPENWSZjSySdpcQ33EQbAAa15PyW0VvDsbrTJuOOgZ4mW9qSVn6KPDVisMqggmDYtHgXGfJAWH-RL1Zc1plwdHzhst4hF1rVRQ";
const PS512: &str = "h3uwyUGNp5ywtLSg_Do1acANtc15lESEN8VZFGzwhNotSMs8bmL6L8XIw70dY4LyK8MFP7Xkd6o-5HbSDcB8DYwjatjh1JzjdVP0VzsBTUiGG1hYLZMEomsa9YIGfvuMFlUkc0v8luYKGggPwQ7QAnp4FdzzFxk7FmABLzxHKBBPQfsOoC83TAOLv9qZ1jbzg5SF9qcDttV_UiwZhw7qCaRDlCcNw--etI6W_LSWoEWOK3foPCF7AHMWtcTYZXhqZFmXagWpXcmw3bGHPFYIFxcY2lieTEJnsOwdXv5ErLGy42fOGHHgNhEKAaedmwPJXl4r9oBP1ndb_iIGSGVweg";
const ES384: &str = "jKkxmYWL5C-R2hdLEdMeebqRPr3p9Ky2HUHscycLgMGNdQOMtYYApgcOcVqCAJrcbsA7FGl9bnK3pmVVK5ng_BQ0O6ulO9t1uOaRMQt6bt0b5ieBI6JdmbtwYxyRq5mt";

fn rsa() -> Value {
    json!({"kty": "RSA", "kid": "r", "use": "sig", "n": MODULUS, "e": "AQAB"})
}

fn point() -> Value {
    json!({"kty": "EC", "kid": "e", "crv": "P-384", "x": "Ejp5RelDejK2faVlUZDphO-stLDoF5Z-7JV54LFAYEA9gzIKEZzea6n7t8eIt2LD",
        "y": "oJQeVn6xD5y-6d4ilbTw0ROQ6F3oedt2ar69qBGaFLM9K3kCOLH3SYmr0m_0pNhL"})
}

/// A signature is valid only for its own key, algorithm and message.
#[test]
fn signatures_of_openssl() {
    let signatures = [
        (rsa(), Algorithm::Rs256, RS256),
        (rsa(), Algorithm::Ps256, PS256),
        (rsa(), Algorithm::Ps512, PS512),
        (point(), Algorithm::Es384, ES384),
    ];

    for (key, algorithm, signature) in &signatures {
        let key = PublicKey::parse(key).expect("a key");
        for (_, other, text) in &signatures {
            let bytes = URL_SAFE_NO_PAD.decode(text).expect("base64");
            let expected = algorithm == other && signature == text;
            assert_eq!(key.verifies(*algorithm, MESSAGE, &bytes), expected, "{algorithm:?} {other:?}");
            assert!(!key.verifies(*algorithm, b"header.claimz", &bytes));
        }
    }
}

/// Keys with leading zeros or padding are read. Keys for another purpose or algorithm verify nothing.
#[test]
fn keys_are_parsed() {
    let with = |mut key: Value, field: &str, value: &str| {
        key[field] = value.into();
        PublicKey::parse(&key)
    };
    let signature = URL_SAFE_NO_PAD.decode(RS256).expect("base64");
    let accepts = |key: Option<PublicKey>| key.is_some_and(|key| key.verifies(Algorithm::Rs256, MESSAGE, &signature));

    let mut padded = vec![0];
    padded.extend(URL_SAFE_NO_PAD.decode(MODULUS).expect("base64"));
    assert!(accepts(with(rsa(), "n", &format!("{}==", URL_SAFE_NO_PAD.encode(padded)))));
    assert!(accepts(with(rsa(), "alg", "RS256")));
    assert!(!accepts(with(rsa(), "alg", "PS256")));

    for (key, field, value) in [
        (rsa(), "use", "enc"),
        (rsa(), "alg", "HS256"),
        (rsa(), "kty", "oct"),
        (rsa(), "n", "%"),
        (point(), "crv", "P-521"),
        (point(), "crv", "P-256"),
    ] {
        assert!(with(key, field, value).is_none(), "{field}: {value}");
    }

    let key = PublicKey::parse(&rsa()).expect("a key");
    assert_eq!([Some("r"), None, Some("e")].map(|id| key.is_named(id)), [true, true, false]);
}
