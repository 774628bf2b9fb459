//! Tests the client against servers that send fixed responses.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello";

/// Returns the server's port. The server keeps its one connection open after the response, so that
/// only a limit can end an incomplete one.
async fn serve(response: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let port = listener.local_addr().expect("is bound").port();
    tokio::spawn(async move {
        let ((mut stream, _), mut request) = (listener.accept().await?, Vec::new());
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await?);
        }
        stream.write_all(response.as_bytes()).await?;
        stream.read_to_end(&mut request).await
    });
    port
}

async fn get(options: &Options, url: &str) -> Result<Response<Bytes>, Error> {
    let request = Request::get(url).body(Bytes::new()).expect("a URL");
    Client::new(options)?.send(request).await
}

async fn get_response(options: &Options, response: &'static str) -> Result<Response<Bytes>, Error> {
    let port = serve(response).await;
    get(options, &format!("http://127.0.0.1:{port}/")).await
}

#[tokio::test]
async fn redirect_is_returned_and_not_followed() {
    let redirect = "HTTP/1.1 307 Moved\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
    let response = get_response(&Options::default(), redirect).await;
    assert_eq!(response.expect("a response").status(), 307);
}

#[tokio::test]
async fn response_above_the_size_limit_is_refused() {
    let limit = |response_bytes_max| Options {
        response_bytes_max,
        ..Options::default()
    };
    let response = get_response(&limit(5), OK).await;
    assert_eq!(response.expect("fits").body(), "hello");
    let declared = "HTTP/1.1 200 OK\r\ncontent-length: 999999999999\r\n\r\n";
    let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n3\r\ndef\r\n";
    for response in [declared, chunked] {
        let error = get_response(&limit(5), response)
            .await
            .expect_err("is long");
        assert!(matches!(error, Error::TooLarge { limit: 5, .. }), "{error}");
    }
}

#[tokio::test]
async fn stalled_head_or_body_times_out() {
    let options = Options {
        timeout: Duration::from_millis(200),
        ..Options::default()
    };
    for response in ["", &OK[..OK.len() - 1]] {
        let error = get_response(&options, response).await.expect_err("stalls");
        assert!(matches!(error, Error::Timeout { .. }), "{error}");
    }
}

#[tokio::test]
async fn errors_name_the_server_but_no_secret() {
    let port = serve("AMQP\0\0\x09\x01\r\n\r\n").await;
    let url = format!("http://ann:s3cret@127.0.0.1:{port}/s3cret?token=s3cret");
    let error = get(&Options::default(), &url).await.expect_err("not HTTP");
    let text = format!("{error} {error:?}");
    assert!(text.contains(&format!("http://127.0.0.1:{port}")), "{text}");
    assert!(!text.contains("s3cret"), "{text}");
    for url in ["/relative", "ftp://127.0.0.1/"] {
        let error = get(&Options::default(), url).await.expect_err("not HTTP");
        assert!(matches!(error, Error::Url), "{error}");
    }
}

#[tokio::test]
async fn https_requires_a_trusted_ca_and_a_matching_name() {
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("issues");
    let tls = mock::tls(&issued.cert.pem(), &issued.signing_key.serialize_pem());
    let server = mock::Server::start(Some(tls), |_| mock::response(200, "hello")).await;
    let server = server.expect("listens");
    let port = server.address.port();
    let path = std::env::temp_dir().join(format!("warren-outbound-{}.pem", std::process::id()));
    let trusting = Options {
        ca_file: Some(path.clone()),
        ..Options::default()
    };
    let url = format!("https://localhost:{port}/");
    let error = async |options: &Options, url: &str| {
        let response = get(options, url).await;
        response.expect_err("is refused").to_string()
    };

    std::fs::write(&path, "not a certificate").expect("writes");
    assert!(error(&trusting, &url).await.contains("no certificate"));
    let windows_text = format!("\u{feff}{}", issued.cert.pem().replace('\n', "\r\n"));
    std::fs::write(&path, windows_text).expect("writes");
    assert_eq!(get(&trusting, &url).await.expect("trusts").body(), "hello");
    let text = error(&Options::default(), &url).await;
    assert!(text.contains("not signed by a trusted CA"), "{text}");
    let text = error(&trusting, &format!("https://127.0.0.1:{port}/")).await;
    assert!(text.contains("not valid for name"), "{text}");
    let tls = tls_config(Some(&path)).expect("reads");
    let named = Client::with_tls(
        tls,
        DnsName::try_from("localhost").ok(),
        trusting.timeout,
        1,
    );
    let request = Request::get(format!("https://127.0.0.1:{port}/")).body(Bytes::new());
    assert!(named.send(request.expect("a URL")).await.is_ok());
    std::fs::remove_file(&path).expect("removes");
}

#[tokio::test]
async fn certificate_with_ca_true_is_accepted_only_if_listed_current_and_for_the_name() {
    let issue = |last_year| {
        let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).expect("is valid");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let key = rcgen::KeyPair::generate().expect("generates");
        let certificate = params.self_signed(&key).expect("signs");
        (certificate.pem(), key.serialize_pem())
    };
    let (current, other, expired) = (issue(4000), issue(4000), issue(2000));
    let path = std::env::temp_dir().join(format!("warren-outbound-ca-{}.pem", std::process::id()));
    let options = Options {
        ca_file: Some(path.clone()),
        ..Options::default()
    };
    for (served, listed, host, expected) in [
        (&current, &current, "localhost", "200 OK"),
        (&current, &current, "127.0.0.1", "not valid for name"),
        (&current, &other, "localhost", "not signed by a trusted CA"),
        (&expired, &expired, "localhost", "expired"),
    ] {
        let tls = mock::tls(&served.0, &served.1);
        let server = mock::Server::start(Some(tls), |_| mock::response(200, "")).await;
        let server = server.expect("listens");
        std::fs::write(&path, &listed.0).expect("writes");
        let url = format!("https://{host}:{}/", server.address.port());
        let response = get(&options, &url).await;
        let text = response.map_or_else(|it| it.to_string(), |it| it.status().to_string());
        assert!(text.contains(expected), "{text}");
    }
    std::fs::remove_file(&path).expect("removes");
}
