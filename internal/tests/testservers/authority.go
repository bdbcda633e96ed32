package testservers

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
	"time"
)

// Authority is a private certificate authority, which issues TLS certificates for a test's servers and clients.
type Authority struct {
	// CAFile is the path of the file with the authority's certificate.
	CAFile string

	caCertificate tls.Certificate
}

// NewAuthority makes a CA that keeps its files in a folder.
func NewAuthority(folder string) (*Authority, error) {
	a := &Authority{CAFile: filepath.Join(folder, "ca.pem")}
	file, err := a.issueFromTemplate(&x509.Certificate{Subject: pkix.Name{CommonName: "ca"}, IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign})
	if err == nil {
		a.caCertificate, err = tls.LoadX509KeyPair(file, file)
	}
	if err != nil {
		return nil, err
	}
	return a, os.WriteFile(a.CAFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.caCertificate.Certificate[0]}), 0o644)
}

// Issue creates a key and a certificate, and returns the path of a file with both. The certificate works for a
// client, and for a server at 127.0.0.1.
func (a *Authority) Issue(name string) (file string, err error) {
	return a.issueFromTemplate(&x509.Certificate{Subject: pkix.Name{CommonName: name}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}})
}

// ServerTLS returns the settings of a server at 127.0.0.1.
func (a *Authority) ServerTLS() (*tls.Config, error) {
	file, err := a.Issue("server")
	if err != nil {
		return nil, err
	}
	pair, err := tls.LoadX509KeyPair(file, file)
	clients := x509.NewCertPool()
	clients.AddCert(a.caCertificate.Leaf)
	return &tls.Config{Certificates: []tls.Certificate{pair}, ClientCAs: clients, ClientAuth: tls.VerifyClientCertIfGiven}, err
}

// issueFromTemplate creates a key and a certificate, and writes both to one file. The first certificate is the
// authority's own, and is therefore self-signed.
func (a *Authority) issueFromTemplate(template *x509.Certificate) (file string, err error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return "", err
	}

	template.NotBefore = time.Now().Add(-time.Hour)
	template.NotAfter = time.Now().Add(24 * time.Hour)
	parent := a.caCertificate.Leaf
	signer := a.caCertificate.PrivateKey
	if parent == nil {
		parent = template
		signer = key
	}

	certificate, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), signer)
	if err != nil {
		return "", err
	}

	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return "", err
	}
	text := append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate})...)
	file = filepath.Join(filepath.Dir(a.CAFile), template.Subject.CommonName+".pem")
	return file, os.WriteFile(file, text, 0o600)
}
