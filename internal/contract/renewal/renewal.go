// Package renewal decides when a certificate that was obtained with a token is due, requests the next one, and saves it.
// Workers, the command line and the Go client share it. It leaves signing to package identity.
package renewal

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/login"
	"github.com/millrace/millrace/internal/base/mtls"
)

const (
	// ClockSkewAllowance is how far in the past a new certificate's validity starts, to allow for clocks that differ.
	ClockSkewAllowance = time.Hour
	// MaxAge is the age at which a certificate is renewed, however long it remains valid. Renewing early means that the
	// certificate stays valid for almost its whole lifetime after any use, even if its holder is offline.
	MaxAge = 24 * time.Hour
	// requestTimeout limits one request for a certificate.
	requestTimeout = 5 * time.Second
)

// GossipKeysFile is the file that a worker's folder has in addition to those of a login.
const GossipKeysFile = "gossip.key"

// DueAt returns when a certificate becomes due for renewal: a day after it was issued, or after two thirds of its lifetime
// if that is sooner.
func DueAt(cert *x509.Certificate) time.Time {
	issued := cert.NotBefore.Add(ClockSkewAllowance)
	lifetime := cert.NotAfter.Sub(issued)
	return issued.Add(min(MaxAge, lifetime/3*2))
}

// Request generates a key, and asks a coordinator for a certificate. The connection must be new, because the coordinator
// checks the certificate with which it was opened. The name matters only if that certificate is a worker's token.
func Request(ctx context.Context, conn grpc.ClientConnInterface, name string) (Files, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	request, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: name}}, key)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	response, err := pb.NewIdentityServiceClient(conn).RenewCertificate(ctx, &pb.RenewCertificateRequest{SigningRequest: request})
	if err != nil {
		return nil, err
	}

	files, err := EncodeFiles(key, response.GetCertificate(), response.GetAuthorities(), response.GetGossipKeys())
	if err != nil {
		return nil, err
	}
	files[login.CoordinatorsFile] = []byte(strings.Join(response.GetCoordinators(), "\n"))
	return files, nil
}

// Files maps the names of the files in a login or a worker's folder to their content. It includes private keys, and is
// never modified.
type Files map[string][]byte

// EncodeFiles returns the files for a key, its certificate in DER, the CAs in PEM, and the gossip keys, which may be nil.
func EncodeFiles(key crypto.PrivateKey, cert, authorities, gossipKeys []byte) (Files, error) {
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	pair := append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}),
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})...)
	return Files{login.KeyPairFile: pair, mtls.CAFile: authorities, GossipKeysFile: gossipKeys}, nil
}

// HasGossipKeys reports whether the cluster encrypts its gossip.
func (f Files) HasGossipKeys() bool { return len(f[GossipKeysFile]) > 0 }

// ParseKeys validates the certificate, its key and the CAs. It uses the paths only in error messages.
func (f Files) ParseKeys(paths mtls.Files) (*mtls.Keys, error) {
	return paths.Parse(f[login.KeyPairFile], f[login.KeyPairFile], f[mtls.CAFile])
}

// Save writes the files to an existing folder. The certificate is written last.
func (f Files) Save(dir string) error {
	for _, name := range []string{login.CoordinatorsFile, GossipKeysFile, mtls.CAFile, login.KeyPairFile} {
		if err := writeOrRemoveFile(filepath.Join(dir, name), f[name]); err != nil {
			return err
		}
	}
	return nil
}

// writeOrRemoveFile durably replaces a private file, or removes it if the new content is empty.
func writeOrRemoveFile(path string, content []byte) error {
	if len(content) > 0 {
		return durable.WriteFile(path, content, 0o600, durable.ReplaceIfExists)
	}
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
