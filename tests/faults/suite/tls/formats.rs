//! The kinds of certificates and keys that OpenSSL creates, and the chains that must be refused.

use super::*;

/// Continues [`CERTIFICATES`]. `plain NAME ISSUER FLAGS..` signs without extensions, which gives
/// X.509 version 1 before OpenSSL 3.2.
const MORE: &str = r"
plain() {
    name=$1 issuer=$2; shift 2
    openssl req $new -keyout $name.key -subj /CN=$name -out request
    openssl x509 -req -in request -CA $issuer.pem -CAkey $issuer.key -out $name.pem \
        -CAcreateserial $@
}
plain v1 ca; plain sha512 ca -sha512; plain sha1 ca -sha1; plain below-middle middle
plain below-v1 v1; cat v1.pem >> below-v1.pem
issue ca-true /CN=ca-true middle 9 basicConstraints=critical,CA:TRUE
plain too-deep ca-true; cat ca-true.pem >> too-deep.pem
issue server-only /CN=server-only ca 9 extendedKeyUsage=serverAuth
openssl req -x509 $new -keyout twin.key -out twin.pem -subj /CN=ca
plain below-twin twin
openssl req -x509 -newkey rsa:2048 -nodes -keyout rsa.key -out rsa.pem -subj /CN=rsa
echo basicConstraints=CA:TRUE > is-ca
plain pss-ca rsa -extfile is-ca -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max
plain sha1-ca ca -extfile is-ca -sha1; plain twin-ca twin -extfile is-ca
for listed in pss-ca sha1-ca twin-ca; do plain below-$listed $listed; done
cat rsa.pem pss-ca.pem sha1-ca.pem twin-ca.pem >> authorities.pem
openssl req $new -keyout old.key -out request -subj /CN=old
openssl x509 -req -in request -signkey old.key -days 0 -out old.pem
issue old-middle /CN=old-middle ca 0 basicConstraints=CA:TRUE
issue orphan /CN=orphan old 9 basicConstraints=CA:TRUE
plain below-old old; plain below-old-middle old-middle; plain below-orphan orphan
new='-newkey rsa:1024 -nodes'; plain weak ca
new='-newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes'
issue p521-ca /CN=p521-ca ca 9 basicConstraints=CA:TRUE
plain p521 p521-ca
cat old.pem old-middle.pem orphan.pem p521-ca.pem >> authorities.pem
issue server /CN=server ca 9
openssl pkcs8 -topk8 -v2 des3 -in server.key -out sealed.key -passout pass:bunnies
for cipher in des3 aes128 aes256 camellia128; do
    openssl ec -$cipher -in server.key -out $cipher.key -passout pass:bunnies
done
new=$new' -utf8 -config mask'
for mask in 0x2000 0x800 0x4; do
    printf '[req]\ndistinguished_name=dn\nstring_mask=MASK:%s\n[dn]\n' $mask > mask
    issue $mask /CN=Köln ca 9
done
";

fn verifying_node(context: &Context, name: &str) -> Result<Node> {
    let mut node = node_with_script(context, name, &[CERTIFICATES, MORE].concat())?;
    node.set("WARREN_SSL_OPTIONS_VERIFY", "verify_peer");
    node.set("WARREN_SSL_OPTIONS_DEPTH", "1");
    node.set("WARREN_AUTH_MECHANISMS", "EXTERNAL");
    Ok(node)
}

fn connect(node: &Node, name: &str, flags: &str) -> Result<Secured> {
    let files = format!("-cert {name}.pem -cert_chain {name}.pem -key {name}.key");
    Secured::open(node, "amqps", &format!("{files} {flags}"))
}

pub(crate) fn tls_accepts_the_certificates_and_keys_that_openssl_creates(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let node = verifying_node(context, "tls-formats")?;
    let running = node.start()?;
    for name in [
        "v1",
        "ca-true",
        "p521",
        "sha512",
        "below-middle",
        "below-pss-ca",
        "below-sha1-ca",
        "below-twin-ca",
    ] {
        for version in ["-tls1_2", "-tls1_3"] {
            ensure!(
                connect(&node, name, version)?.answers(HEADER, b"EXTERNAL")?,
                "{name} {version}"
            );
        }
    }
    let login = [HEADER, &start_ok("EXTERNAL", "")].concat();
    for user in [r"CN=K\C3\B6ln", "CN=Köln"] {
        with_password(verb(&node, &["user", "add", user]), "unused")?;
        // UTF8String, BMPString and T61String.
        for mask in ["0x2000", "0x800", "0x4"] {
            ensure!(
                connect(&node, mask, "")?.answers(&login, TUNE)?,
                "{user} {mask}"
            );
        }
        done(&node, &["user", "delete", user])?;
    }
    let reload = |name: &str| {
        fs::rename(node.folder().join(name), node.folder().join("sealed.key"))?;
        verb(&node, &["tls", "reload"]).output()
    };
    for name in ["des3.key", "aes128.key", "aes256.key"] {
        ensure!(reload(name)?.status.success(), "{name}");
    }
    ensure!(said(&reload("camellia128.key")?).contains("openssl pkcs8"));
    running.stop()
}

pub(crate) fn tls_refuses_invalid_chains_and_logs_the_remedy(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let node = verifying_node(context, "tls-chains")?;
    let running = node.start()?;
    for (name, remedy) in [
        ("too-deep", "`depth` to 2"),
        ("below-v1", "CA:TRUE"),
        ("below-twin", "signature is wrong"),
        ("server-only", "clientAuth"),
        ("sha1", "-sha256"),
        ("weak", "rsa:3072"),
        ("below-old", "renew the CA"),
        ("below-orphan", "renew the CA"),
        ("below-old-middle", "has expired"),
    ] {
        let subject = format!("CN={name}\"");
        // The log is rate-limited, and the old CAs are valid for their first second.
        system::until(name, RELOAD_LIMIT, || {
            let is_admitted =
                connect(&node, name, "-cipher DEFAULT@SECLEVEL=0")?.answers(HEADER, b"EXTERNAL")?;
            let log = fs::read_to_string(node.log_path())?;
            Ok(!is_admitted
                && log
                    .lines()
                    .any(|it| it.contains(&subject) && it.contains(remedy)))
        })?;
    }
    running.stop()
}
