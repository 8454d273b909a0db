package main

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// certificateLife is the validity of a certificate that must not expire during a test.
const certificateLife = 29 * 24 * time.Hour

// certs returns the name of a file in the folder with all certificates and keys.
func (c *cluster) certs(name string) string { return filepath.Join(c.dir, "certs", name) }

// certificate and key return the names of the files with which raftproxy and Patroni authenticate to each other.
func (c *cluster) certificate() string { return c.certs("etcd.crt") }
func (c *cluster) key() string         { return c.certs("etcd.key") }

// createCertificates creates the certificates of docs/install.md, and another for the REST API.
func (c *cluster) createCertificates(binary string) error {
	var names []string
	for _, m := range c.machines {
		names = append(names, "IP:"+m.address())
	}
	selfSigned := func(name string) []string {
		return []string{
			"openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "3650", "-subj", "/CN=" + name,
			"-addext", "subjectAltName=" + strings.Join(names, ","),
			"-out", c.certs(name + ".crt"), "-keyout", c.certs(name + ".key"),
		}
	}

	for _, command := range [][]string{
		{"env", "--chdir", c.dir, binary, "certs", "ensure", "--nodes", strconv.Itoa(machines)},
		{"env", "--chdir", c.certs(""), "sh", "-c", "cp member-*/member-* ."},
		selfSigned("etcd"),
		selfSigned("server"),
		{"cp", c.certs("server.crt"), c.certs("server-ca.crt")},
		{"chown", "-R", "postgres:", c.certs("")},
	} {
		if err := execute(command...); err != nil {
			return err
		}
	}
	return c.issue(time.Now().Add(certificateLife))
}

// apiCertificate returns the name of the file with the certificate of Patroni's REST API.
func (c *cluster) apiCertificate() string { return filepath.Join(c.dir, "api.crt") }

// issue replaces the certificate of the REST API. It has the same key and addresses as its authority.
func (c *cluster) issue(expiry time.Time) error {
	authority, err := tls.LoadX509KeyPair(c.certificate(), c.key())
	if err != nil {
		return err
	}

	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "patroni"}, IPAddresses: authority.Leaf.IPAddresses,
		NotBefore: authority.Leaf.NotBefore, NotAfter: expiry,
	}
	if c.nameless {
		template.IPAddresses = nil
	}

	der, err := x509.CreateCertificate(rand.Reader, template, authority.Leaf, authority.Leaf.PublicKey,
		authority.PrivateKey)
	if err != nil {
		return err
	}
	return os.WriteFile(c.apiCertificate(), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o644)
}
