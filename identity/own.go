package identity

import (
	"context"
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
)

// The files of an Own, beside ca.crt. Certificate and key are one file, so that they
// always fit together.
const (
	ownPair    = "own.pem"
	ownKeys    = "gossip.key"
	ownServers = "coordinators"
)

// askWithin is how long a coordinator may take to sign.
const askWithin = 5 * time.Second

// Conn is a connection to a coordinator that its user closes.
type Conn interface {
	grpc.ClientConnInterface
	Close() error
}

// Own is a certificate that came of a token and is renewed again and again, in a
// folder. Its keys are made there, and never leave it.
type Own struct {
	dir string
	mu  sync.Mutex // one asks at a time
}

// OpenOwn is the certificate in a folder, which is made if need be. With a token,
// what the folder has counts on as long as it is good and no older than that.
func OpenOwn(dir string, token *Token) (*Own, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	o := &Own{dir: dir}
	if token == nil {
		return o, nil
	}
	over := token.over(time.Now())
	if has, err := o.leaf(); err == nil && time.Now().Before(has.NotAfter) && (over != nil || token.before(has)) {
		return o, nil
	}
	if over != nil {
		return nil, over
	}
	key, err := x509.MarshalPKCS8PrivateKey(token.cert.PrivateKey)
	if err != nil {
		return nil, err
	}
	return o, o.keep(key, token.cert.Certificate[0], token.authorities(), token.gossipKeys)
}

// Files are where the certificate is.
func (o *Own) Files() Files {
	pair := filepath.Join(o.dir, ownPair)
	return Files{Cert: pair, Key: pair, CA: filepath.Join(o.dir, caCert)}
}

// GossipKeyFile holds the keys of the fleet's gossip; empty where there are none.
func (o *Own) GossipKeyFile() string {
	path := filepath.Join(o.dir, ownKeys)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// Servers are the coordinators' addresses at the last renewal, each as HOST:PORT.
func (o *Own) Servers() []string {
	text, _ := os.ReadFile(filepath.Join(o.dir, ownServers)) // missing before the first renewal
	return strings.Fields(string(text))
}

func (o *Own) leaf() (*x509.Certificate, error) {
	pair, err := tls.LoadX509KeyPair(o.Files().Cert, o.Files().Key)
	return pair.Leaf, err
}

// Refresh gets a new certificate, over a connection that dial makes, when two
// thirds of the time of this one are over, or when it is a token's still; the name
// counts then, for workers. Where it fails, that is an error only if the old one is
// good for nothing else any more, and logged otherwise.
func (o *Own) Refresh(ctx context.Context, name string, log *slog.Logger, dial func() (Conn, error)) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	has, err := o.leaf()
	if err != nil {
		return err
	}
	isNew, now := peerOf(has).Has(Newcomer), time.Now()
	if !isNew && !dueForRenewal(has, now) {
		return nil
	}
	got, err := o.renew(ctx, name, dial)
	if err == nil {
		log.Info("certificate renewed", "name", got.Subject.CommonName, "expires", got.NotAfter)
		return nil
	}
	if isNew || now.After(has.NotAfter) {
		return err
	}
	log.Warn("certificate not renewed; retrying", "name", has.Subject.CommonName, "expires", has.NotAfter, "error", err)
	return nil
}

// renew asks a coordinator for a certificate for a new key, and keeps it.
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
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	got, err := pb.NewIdentityServiceClient(conn).RenewCertificate(ctx, &pb.RenewCertificateRequest{SigningRequest: request})
	if err != nil {
		return nil, api.AsError(err)
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	if err := o.keep(keyDER, got.GetCertificate(), got.GetAuthorities(), got.GetGossipKeys()); err != nil {
		return nil, fmt.Errorf("the new certificate: %w", err)
	}
	if err := replace(filepath.Join(o.dir, ownServers), []byte(strings.Join(got.GetCoordinators(), "\n")), 0o600); err != nil {
		return nil, err
	}
	return o.leaf()
}

// keep writes what fits together, the certificate last.
func (o *Own) keep(key, cert, authorities, gossipKeys []byte) error {
	pair := append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}),
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})...)
	f := o.Files()
	if _, err := f.fit(pair, pair, authorities); err != nil {
		return err
	}
	keys := filepath.Join(o.dir, ownKeys)
	if len(gossipKeys) == 0 {
		if err := os.Remove(keys); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	} else if err := replace(keys, gossipKeys, 0o600); err != nil {
		return err
	}
	if err := replace(f.CA, authorities, 0o600); err != nil {
		return err
	}
	return replace(f.Cert, pair, 0o600)
}

// replace writes a file so that whoever reads it sees the old text or the new one.
func replace(path string, text []byte, mode fs.FileMode) error {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+"-")
	if err != nil {
		return err
	}
	_, err = f.Write(text)
	if err = errors.Join(err, f.Chmod(mode), f.Sync(), f.Close()); err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	return nil
}
