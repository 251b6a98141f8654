//! Creates users, and checks that every member accepts their passwords, tokens and certificates,
//! whichever version has issued them.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use raftkv_client::{Client, ClientSettings, Credentials, Error, KeyFiles};

use super::cluster::Cluster;
use super::member::Version;
use super::overload;
use crate::harness::block_on;
use crate::run::Login;

/// The name of the clients' user, and of the role of all users.
const APP: &str = "app";
/// The role permits the keys of the clients, and no others.
const PREFIXES: [&str; 5] = ["k", "all/", "scripts/", "locks/", overload::PREFIX];
const PERMITTED_KEY: &str = "k";
const FORBIDDEN_KEY: &str = "private";

pub struct Users {
    /// The clients use this token from before the upgrade until the end.
    pub login: Login,
    /// The users that were added during the upgrade.
    added: Vec<Login>,
    /// The token of a deleted user.
    revoked_token: String,
    home: PathBuf,
}

impl Users {
    /// Creates the role, the clients' user and the certificates with the old version.
    pub fn create(cluster: &Cluster) -> anyhow::Result<Self> {
        cluster.cli(Version::Old, &format!("role add {APP}"))?;
        for prefix in PREFIXES {
            cluster.cli(Version::Old, &format!("role grant {APP} readwrite {prefix} --prefix"))?;
        }
        cluster.cli(Version::Old, &format!("cert user {APP}"))?;
        fs::write(cluster.home.join("ca.crt"), cluster.cli(Version::Old, "cert ca")?)?;

        let root = cluster.member(1).node.client();
        let login = block_on(add_user(&root, APP))?;
        let deleted = block_on(add_user(&root, "deleted"))?;
        block_on(root.delete_user(&deleted.user))?;
        Ok(Users { login, added: Vec::new(), revoked_token: deleted.token, home: cluster.home.clone() })
    }

    /// Adds a user, whose password hash and token come from the member that `root` connects to.
    pub async fn add(&mut self, root: &Client) -> anyhow::Result<()> {
        let name = format!("user-{}", self.added.len());
        self.added.push(add_user(root, &name).await?);
        Ok(())
    }

    /// Returns the TLS settings of a client without a certificate.
    pub fn tls(&self) -> ClientSettings {
        ClientSettings { ca: Some(self.home.join("ca.crt")), ..ClientSettings::default() }
    }

    /// Returns a client with the token from before the upgrade.
    pub fn app(&self, urls: &str) -> anyhow::Result<Client> {
        Ok(Client::with_tls(urls, &self.tls())?.credentials(token(&self.login)))
    }

    /// Checks all credentials at one member.
    pub async fn check(&self, url: &str) -> anyhow::Result<()> {
        let anonymous = Client::with_tls(url, &self.tls())?;
        for login in self.added.iter().chain([&self.login]) {
            for credentials in [token(login), password(login)] {
                let what = format!("{credentials:?} of {} at {url}", login.user);
                check_permissions(&anonymous.clone().credentials(credentials)).await.context(what)?;
            }
        }

        let file = |extension| self.home.join(APP).with_extension(extension);
        let identity = Some(KeyFiles { certificate: file("crt"), key: file("key") });
        let certified = Client::with_tls(url, &ClientSettings { identity, ..self.tls() })?;
        check_permissions(&certified).await.with_context(|| format!("the certificate at {url}"))?;

        let revoked = anonymous.clone().credentials(Credentials::Token(self.revoked_token.clone()));
        check_rejected(&revoked).await.with_context(|| format!("a revoked token at {url}"))?;
        check_rejected(&anonymous).await.with_context(|| format!("no credentials at {url}"))
    }

    /// Checks a restored member, which keeps passwords and permissions, but no tokens.
    pub async fn check_restored(&self, url: &str) -> anyhow::Result<()> {
        let app = self.app(url)?;
        check_rejected(&app).await.context("a token from before the restore")?;
        check_permissions(&app.credentials(password(&self.login))).await.context("the restored password")
    }
}

async fn add_user(root: &Client, name: &str) -> anyhow::Result<Login> {
    let password = format!("password of {name}");
    root.add_user(name, Some(&password)).await?;
    root.grant_role(name, APP).await?;
    let token = root.login(name, &password).await?;
    Ok(Login { user: name.to_owned(), password, token })
}

fn token(login: &Login) -> Credentials {
    Credentials::Token(login.token.clone())
}

fn password(login: &Login) -> Credentials {
    Credentials::Password { user: login.user.clone(), password: login.password.clone() }
}

async fn check_permissions(client: &Client) -> anyhow::Result<()> {
    client.get(PERMITTED_KEY).await?;
    let read = client.get(FORBIDDEN_KEY).await;
    ensure!(matches!(read, Err(Error::Forbidden(_))), "a forbidden read returned {read:?}");
    let written = client.put(FORBIDDEN_KEY, "value").await;
    ensure!(matches!(written, Err(Error::Forbidden(_))), "a forbidden write returned {written:?}");
    Ok(())
}

async fn check_rejected(client: &Client) -> anyhow::Result<()> {
    let read = client.get(PERMITTED_KEY).await;
    ensure!(matches!(read, Err(Error::Unauthenticated(_))), "an unauthenticated read returned {read:?}");
    Ok(())
}
