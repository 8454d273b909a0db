package main

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// certificateLife is the validity of a certificate that must not expire during a test.
const certificateLife = 29 * 24 * time.Hour

// certificate and key return the names of the files with which raftproxy and Patroni authenticate to each other.
func (c *cluster) certificate() string { return filepath.Join(c.dir, "tls.crt") }
func (c *cluster) key() string         { return filepath.Join(c.dir, "tls.key") }

// createCertificate creates one certificate for all machines, which is its own authority, and one for the REST API.
func (c *cluster) createCertificate() error {
	var names []string
	for _, m := range c.machines {
		names = append(names, "IP:"+m.address())
	}
	err := execute("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test",
		"-addext", "subjectAltName="+strings.Join(names, ","),
		"-out", c.certificate(), "-keyout", c.key())
	if err != nil {
		return err
	}
	if err := os.Chmod(c.key(), 0o644); err != nil { // it only protects this test
		return err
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
