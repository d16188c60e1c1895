use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};

use super::*;
use crate::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const PLAIN: Options = Options { tls: None, timeout: TIMEOUT, most_bytes: 16 << 20 };

/// A connected client and the server's socket.
async fn connected() -> (Client, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::connect(listener.local_addr().unwrap(), PLAIN).await.unwrap();
    (client, listener.accept().await.unwrap().0)
}

/// Client and server TLS configurations with a fresh certificate.
fn tls() -> (Options, TlsAcceptor) {
    let made = rcgen::generate_simple_self_signed(["server".to_owned()]).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(kv_tls::provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let server = ServerConfig::builder_with_provider(kv_tls::provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let server = server.with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    (
        Options { tls: Some((Arc::new(client), "server".try_into().unwrap())), ..PLAIN },
        Arc::new(server).into(),
    )
}

#[test]
fn replies_are_read_however_they_are_cut() {
    let replies = ["+OK\r\n", "$5\r\na\r\nbc\r\n", "$0\r\n\r\n", "-ERR no\r\n", "*2\r\n:1\r\n$-1\r\n"];
    let stream = replies.concat();
    for size in 1..=stream.len() {
        let (waiting, mut answers): (_, Vec<_>) = replies.iter().map(|_| oneshot::channel()).unzip();
        let mut inbox = Inbox { waiting, most_bytes: 100, ..Inbox::default() };
        stream.as_bytes().chunks(size).for_each(|bytes| inbox.take(bytes).unwrap());
        let read: Vec<_> = answers.iter_mut().filter_map(|answer| answer.try_recv().ok()).collect();
        assert_eq!(read, replies.map(|reply| Reply(reply.into())), "in pieces of {size}");
        assert!(inbox.rest.is_empty());
    }
}

#[tokio::test]
async fn what_is_no_reply_or_too_long_ends_the_connection() {
    let long = "+".to_owned() + &"x".repeat(crate::scanner::MAX_LINE + 1);
    for (bytes, why) in [
        ("?\r\n", "Redis protocol"),
        ("$x\r\n", "Redis protocol"),
        ("$18446744073709551615\r\n", "Redis protocol"),
        ("$99999999999\r\n", "too large"),
        (&long, "too large"),
    ] {
        let (client, mut server) = connected().await;
        let (_, reply) = tokio::join!(server.write_all(bytes.as_bytes()), client.call(b"x", TIMEOUT));
        assert!(
            matches!(&reply, Err(Error::Ended(end)) if end.to_string().contains(why)),
            "{bytes:.20}: {reply:?}"
        );
    }
    let (client, mut server) = connected().await;
    server.write_all(b"+nobody asked\r\n").await.unwrap();
    timeout(TIMEOUT, client.ended()).await.unwrap();
}

#[tokio::test]
async fn everybody_gets_the_reply_to_what_they_asked() {
    let (client, mut server) = connected().await;
    tokio::spawn(async move {
        let mut request = [0; 8];
        // Answers only after all requests have arrived.
        for _ in 0..20 {
            server.read_exact(&mut request).await.unwrap();
        }
        for n in 0..20 {
            server.write_all(format!("+{n:08}\r\n").as_bytes()).await.unwrap();
        }
        std::future::pending::<()>().await;
    });
    let client = &client;
    let calls = (0..20).map(|n| async move { (n, client.call(format!("{n:08}").as_bytes(), TIMEOUT).await) });
    for (n, reply) in futures::future::join_all(calls).await {
        assert_eq!(reply.unwrap().value().text(), format!("{n:08}"));
    }
}

#[tokio::test]
async fn who_gives_up_a_reply_disturbs_nobody_and_who_gives_up_writing_ends_the_connection() {
    let (client, mut server) = connected().await;
    assert!(client.call(b"first", TIMEOUT).now_or_never().is_none());
    assert!(matches!(client.call(b"second", Duration::ZERO).await, Err(Error::ReplyTimeout(_))));
    server.write_all(b"+first\r\n+second\r\n+third\r\n").await.unwrap();
    assert_eq!(client.call(b"third", TIMEOUT).await.unwrap().value(), Value::Text(b"third"));
    // The other end does not read, so the request cannot be written completely.
    assert!(client.call(&vec![b'x'; 64 << 20], TIMEOUT).now_or_never().is_none());
    client.ended().await;
    assert!(matches!(client.call(b"fourth", TIMEOUT).await, Err(Error::Ended(_))));
}

#[tokio::test]
async fn the_end_is_told_to_all_who_wait() {
    let (client, server) = connected().await;
    drop(server);
    let ((), reply) = tokio::join!(client.ended(), client.call(b"x", TIMEOUT));
    assert!(matches!(reply, Err(Error::Ended(_))), "{reply:?}");
}

#[tokio::test]
async fn a_refused_login_leaves_the_connection_usable() {
    let (client, mut server) = connected().await;
    for (answer, refusal) in [("-WRONGPASS no\r\n", Some("WRONGPASS no")), ("+OK\r\n", None)] {
        let (_, outcome) =
            tokio::join!(server.write_all(answer.as_bytes()), client.log_in("u", b"p", TIMEOUT));
        assert_eq!(outcome.err().map(|error| error.to_string()).as_deref(), refusal);
        let mut asked = [0; 28];
        server.read_exact(&mut asked).await.unwrap();
        assert_eq!(&asked, b"*3\r\n$4\r\nAUTH\r\n$1\r\nu\r\n$1\r\np\r\n");
    }
}

#[tokio::test]
async fn more_than_the_system_buffers_passes_by_tls_in_both_directions() {
    let (options, acceptor) = tls();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let word: Vec<u8> = (0..=250).cycle().take(12 << 20).collect();
    let request = request(&[&word]);
    let mut echo = vec![0; request.len()];
    tokio::spawn(async move {
        let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
        stream.read_exact(&mut echo).await.unwrap();
        stream.write_all(&echo).await.unwrap();
        stream.shutdown().await.unwrap();
    });
    let client = Client::connect(address, options).await.unwrap();
    assert!(client.is_secured());
    assert!(client.call(&request, TIMEOUT).await.unwrap().value().at(0).bytes() == word);
    timeout(TIMEOUT, client.ended()).await.unwrap();
}

#[tokio::test]
async fn the_error_names_the_step_that_failed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let stranger = async { tls().1.accept(listener.accept().await.unwrap().0).await };
    let (_, outcome) = tokio::join!(stranger, Client::connect(address, tls().0));
    assert!(matches!(outcome, Err(Error::Tls(_))));
    let hasty = Options { timeout: Duration::from_millis(200), ..tls().0 };
    assert!(matches!(Client::connect(address, hasty).await, Err(Error::TlsTimeout(_))));
    drop(listener);
    let outcome = Client::connect(address, PLAIN).await;
    assert!(matches!(outcome, Err(Error::Connect(error)) if error.kind() == ErrorKind::ConnectionRefused));
}

#[tokio::test]
async fn a_handshake_that_timed_out_is_continued_by_the_next_attempt() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, (options, acceptor)) = (listener.local_addr().unwrap(), tls());
    let (mut connector, hasty) =
        (Connector::default(), Options { timeout: Duration::from_millis(200), ..options.clone() });
    assert!(matches!(connector.connect(address, hasty).await, Err(Error::TlsTimeout(_))));

    let (first, _) = listener.accept().await.unwrap();
    drop(listener);
    let (server, client) = tokio::join!(acceptor.accept(first), connector.connect(address, options.clone()));
    assert!(server.is_ok() && client.unwrap().is_secured());
    assert!(matches!(connector.connect(address, options).await, Err(Error::Connect(_))));
}

#[tokio::test]
async fn a_server_that_exits_during_a_handshake_refuses_the_next_attempt() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, options, mut connector) = (listener.local_addr().unwrap(), tls().0, Connector::default());
    let hasty = Options { timeout: Duration::from_millis(200), ..options.clone() };
    assert!(matches!(connector.connect(address, hasty).await, Err(Error::TlsTimeout(_))));
    drop(listener);
    assert!(matches!(connector.connect(address, options).await, Err(Error::Connect(_))));
}
