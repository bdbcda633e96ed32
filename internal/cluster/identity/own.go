package identity

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/login"
	"github.com/millrace/millrace/internal/base/mtls"
)

// The files in an Own's folder, besides ca.crt. A worker's folder uses the same names as a login.
const (
	ownPair    = login.KeyPairFile
	ownKeys    = "gossip.key"
	ownServers = login.CoordinatorsFile
)

// renewTimeout limits one request for a certificate.
const renewTimeout = 5 * time.Second

// maxRenewalAge is the age at which a certificate from a token is renewed, however long it remains valid. Renewing
// early means that a holder can stay away for almost the whole lifetime after any use.
const maxRenewalAge = 24 * time.Hour

// Conn is a connection to a coordinator that can be closed.
type Conn interface {
	grpc.ClientConnInterface
	Close() error
}

// Own is a folder with a process's own certificate. The certificate is obtained with a token and then renewed
// regularly. Its private key is generated locally and never leaves the machine.
type Own struct {
	dir    string
	memory *memory    // if set, the files are kept here instead of in dir; see OwnInMemory
	mu     sync.Mutex // serializes Refresh
}

// OpenOwn opens the certificate in a folder, and creates the folder if necessary. If a token is given, it normally
// replaces the folder's certificate. But an unexpired certificate is kept in two cases: if the token has expired,
// or if the certificate is from the same cluster and newer than the token.
func OpenOwn(dir string, token *Token) (*Own, error) {
	if err := durable.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	o := &Own{dir: dir}
	if token == nil {
		return o, nil
	}
	content, errExpired := token.Content()
	if cert, err := o.leaf(); err == nil && time.Now().Before(cert.NotAfter) && (errExpired != nil || token.predates(cert)) {
		return o, nil
	}
	if errExpired != nil {
		return nil, errExpired
	}
	return o, o.save(content)
}

// Files returns the paths of the certificate, its key and the CAs.
func (o *Own) Files() Files { return login.TLSFiles(o.dir) }

// GossipKeyFile returns the path of the cluster's gossip keys, or "" if there are none.
func (o *Own) GossipKeyFile() string {
	path := filepath.Join(o.dir, ownKeys)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// Servers are the coordinators' addresses at the last renewal, each as HOST:PORT.
func (o *Own) Servers() []string {
	text, _ := o.read(ownServers) // ignore the error, because the file doesn't exist before the first renewal
	return strings.Fields(string(text))
}

// GossipKeys returns the content of the file of gossip keys.
func (o *Own) GossipKeys() ([]byte, error) { return o.read(ownKeys) }

func (o *Own) read(name string) ([]byte, error) {
	if o.memory != nil {
		return o.memory.read(name), nil
	}
	return os.ReadFile(filepath.Join(o.dir, name))
}

func (o *Own) leaf() (*x509.Certificate, error) {
	text, err := o.read(ownPair)
	if err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(text, text)
	return pair.Leaf, err
}

// refreshTime returns when a certificate from a token becomes due for renewal: a day after it was issued, or after two
// thirds of its lifetime if that is sooner.
func refreshTime(cert *x509.Certificate) time.Time {
	issued := cert.NotBefore.Add(backdate)
	return issued.Add(min(maxRenewalAge, cert.NotAfter.Sub(issued)/3*2))
}

// Refresh requests a new certificate and the coordinators' addresses if the current certificate is still a token, or
// if its refreshTime has passed. The name matters only when a worker's token is exchanged: it becomes the new
// certificate's name. If the renewal fails while the current certificate is still usable, Refresh logs the error
// and returns nil.
func (o *Own) Refresh(ctx context.Context, name string, log *slog.Logger, dial func() (Conn, error)) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	cert, err := o.leaf()
	if err != nil {
		return err
	}
	isToken := mtls.PeerOf(cert).Has(Newcomer)
	now := time.Now()
	if !isToken && now.Before(refreshTime(cert)) {
		return nil
	}
	got, err := o.renew(ctx, name, dial)
	if err == nil {
		log.Info("certificate renewed", "name", got.Subject.CommonName, "expires", got.NotAfter)
		return nil
	}
	if isToken || now.After(cert.NotAfter) {
		return err
	}
	log.Warn("certificate not renewed; using the current one for now", "name", cert.Subject.CommonName, "expires", cert.NotAfter, "error", err)
	return nil
}

// renew generates a key, requests a certificate for it, and saves both.
func (o *Own) renew(ctx context.Context, name string, dial func() (Conn, error)) (*x509.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	request, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: name}}, key)
	if err != nil {
		return nil, err
	}
	conn, err := dial()
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	got, err := pb.NewIdentityServiceClient(conn).RenewCertificate(ctx, &pb.RenewCertificateRequest{SigningRequest: request})
	if err != nil {
		return nil, api.AsError(err)
	}
	content, err := contentOf(key, got.GetCertificate(), got.GetAuthorities(), got.GetGossipKeys())
	if err != nil {
		return nil, err
	}
	content[ownServers] = []byte(strings.Join(got.GetCoordinators(), "\n"))
	if err := o.save(content); err != nil {
		return nil, fmt.Errorf("the new certificate: %w", err)
	}
	return o.leaf()
}

func contentOf(key crypto.PrivateKey, cert, authorities, gossipKeys []byte) (Content, error) {
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	pair := append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}),
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})...)
	return Content{ownPair: pair, mtls.CAFile: authorities, ownKeys: gossipKeys}, nil
}

// save validates the content and writes its files. The certificate is written last. A file whose new content is
// empty is removed.
func (o *Own) save(c Content) error {
	keys, err := c.parse(o.Files())
	if err != nil {
		return err
	}
	if o.memory != nil {
		o.memory.replace(c, keys)
		return nil
	}
	for _, name := range []string{ownServers, ownKeys, mtls.CAFile, ownPair} {
		if path := filepath.Join(o.dir, name); len(c[name]) > 0 {
			err = durable.WriteFile(path, c[name], 0o600, durable.Replace)
		} else if err = os.Remove(path); errors.Is(err, fs.ErrNotExist) {
			err = nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}
