//! Each client has exactly the permissions of its own user.

use crate::support::{Proxy, Server};

const OWN: &str = "login: {user: kv-proxy, password: own}";

fn server() -> Server {
    let server = Server::start("");
    let users = "ACL SETUSER kv-proxy on >own +info +command +cluster|slots\nACL SETUSER app on >pw ~app:* +@all -@dangerous";
    server.client().expect(users, "OK, OK");
    server
}

#[test]
fn requests_run_as_the_user_of_their_client() {
    let server = server();
    let mut root = server.client();
    root.expect("CONFIG SET requirepass secret", "OK");
    let proxy = Proxy::start(&server, OWN);
    let (mut app, mut admin, mut stranger) = (proxy.client(), proxy.client(), proxy.client());
    admin.expect("AUTH secret\nSET other 1\nACL WHOAMI", "OK, OK, default");
    app.expect_part("HELLO 3 AUTH app pw SETNAME shop", "proto 3");
    app.expect("SET app:1 1\nACL WHOAMI\nCLIENT GETNAME", "OK, app, shop");
    for denied in [
        "GET other",
        "CLIENT LIST",
        "CLIENT KILL USER default",
        "PROXY INFO",
        "PROXY HOTKEYS",
        "MONITOR",
        "SUBSCRIBE c",
        "PROXY MAP {}",
    ] {
        app.expect_part(denied, "-NOPERM");
    }
    admin.expect_part("CLIENT LIST", "name=shop");
    admin.expect_part("SUBSCRIBE c\nUNSUBSCRIBE c\nAUTH app pw\nSUBSCRIBE c", "OK, -NOPERM");
    for request in ["PING", "GET other", "PROXY INFO", "HELLO 3", "MULTI"] {
        stranger.expect_part(request, "-NOAUTH");
    }
    stranger.expect_part("AUTH app wrong\nGET app:1", "disabled., -NOAUTH");
    stranger.expect_part("AUTH kv-proxy wrong\nPROXY INFO", "disabled., -NOAUTH");
    stranger.expect_part("AUTH kv-proxy own\nPROXY INFO", "ready:1");

    // An existing link that authenticated with the old password must not admit new clients.
    root.expect("ACL SETUSER app resetpass >new", "OK");
    proxy.client().expect_part("HELLO 3 AUTH app pw", "-WRONGPASS");
    app.expect("GET app:1", "1");
    root.expect("ACL DELUSER app", "1");
    app.expect_part("GET app:1", "-NOAUTH");
    assert_eq!(app.next(), "closed");
}

#[test]
fn a_password_that_is_set_later_keeps_new_clients_out() {
    let server = server();
    let proxy = Proxy::start(&server, OWN);
    let mut early = proxy.client();
    early.expect("SET a 1", "OK");
    server.client().expect("CONFIG SET requirepass secret", "OK");
    proxy.client().expect_part("GET a", "-NOAUTH");
    early.expect_part("GET a\nRESET\nGET a", "1, RESET, -NOAUTH");
    proxy.client().expect_part(&format!("SET a {}", "x".repeat(20_000)), "unauthenticated bulk length");
}

#[test]
fn a_proxy_without_a_good_login_says_so() {
    let server = Server::start("--requirepass secret");
    let proxy = Proxy::launch(&[server.port], "maxWait: 200ms");
    proxy.until_readiness(&format!("127.0.0.1:{}: the node requires a password", server.port));
    proxy.client().expect_part("GET a", "the node requires a password");
    Proxy::launch(&[server.port], "login: {password: wrong}")
        .until_readiness(&format!("127.0.0.1:{}: the node rejected the proxy's credentials", server.port));
}
