// Package certtest creates certificates for tests, including invalid ones. For the certificates of members, use
// internal/certs.
package certtest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// Pair is a certificate with its key, in files and in memory.
type Pair struct {
	CertFile, KeyFile string
	tls.Certificate
}

// Write creates a certificate with a new key, and writes them to the files "crt" and "key" in dir. If issuer is nil,
// the certificate is self-signed. Unless the template says otherwise, it is valid from an hour ago for two hours.
func Write(t testing.TB, dir string, template x509.Certificate, issuer *tls.Certificate) Pair {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(err)
	if template.NotBefore.IsZero() {
		template.NotBefore = time.Now().Add(-time.Hour)
	}
	if template.NotAfter.IsZero() {
		template.NotAfter = time.Now().Add(time.Hour)
	}
	if issuer == nil {
		issuer = &tls.Certificate{Leaf: &template, PrivateKey: key}
	}

	cert, err := x509.CreateCertificate(rand.Reader, &template, issuer.Leaf, &key.PublicKey, issuer.PrivateKey)
	check(err)
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	check(err)

	p := Pair{CertFile: filepath.Join(dir, "crt"), KeyFile: filepath.Join(dir, "key")}
	check(os.WriteFile(p.CertFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}), 0o600))
	check(os.WriteFile(p.KeyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: secret}), 0o600))
	p.Certificate, err = tls.LoadX509KeyPair(p.CertFile, p.KeyFile)
	check(err)
	return p
}

// Loopback is like Write, for a self-signed certificate for 127.0.0.1. It returns the time at which it expires.
func Loopback(t testing.TB, dir string, lifetime time.Duration) time.Time {
	t.Helper()
	end := time.Now().Add(lifetime)
	Write(t, dir, x509.Certificate{
		Subject: pkix.Name{CommonName: rand.Text()}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotAfter: end, IsCA: true, BasicConstraintsValid: true,
	}, nil)
	return end
}
