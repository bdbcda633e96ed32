package identity

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/login"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/renewal"
)

// This file manages the certificate of a worker or a person who has joined the cluster with a token:
//
//  1. OpenCertStore saves the token's own certificate, whose only permission is to request another one.
//  2. The first call of RenewIfDue generates a key, and asks a coordinator to sign a regular certificate for it.
//  3. Later calls of RenewIfDue replace the key and the certificate in the same way, about once a day.
//
// Each renewal also updates the cluster's CAs, gossip keys and addresses.

// CoordinatorConn is a connection to a coordinator that can be closed.
type CoordinatorConn interface {
	grpc.ClientConnInterface
	Close() error
}

// CertStore is a folder with a process's own certificate. The certificate is obtained with a token and then renewed
// regularly. Its private key is generated locally and never leaves the machine.
type CertStore struct {
	dir      string
	inMemory *inMemoryCertFiles // if set, the files are kept here instead of in dir; see NewInMemoryCertStore
	renewMu  sync.Mutex         // serializes RenewIfDue
}

// OpenCertStore opens the certificate in a folder, and creates the folder if necessary. If a token is given, it
// normally replaces the folder's certificate. But an unexpired certificate is kept in two cases: if the token has
// expired, or if the certificate is from the same cluster and newer than the token.
func OpenCertStore(dir string, token *Token) (*CertStore, error) {
	if err := durable.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	s := &CertStore{dir: dir}
	if token == nil {
		return s, nil
	}

	files, tokenErr := token.CredentialFiles() // fails if the token has expired
	cert, err := s.readCertificate()
	hasValidCert := err == nil && time.Now().Before(cert.NotAfter)
	if hasValidCert && (tokenErr != nil || token.isSupersededByCert(cert)) {
		return s, nil
	}
	if tokenErr != nil {
		return nil, tokenErr
	}
	return s, s.saveFiles(files)
}

// TLSFiles returns the paths of the certificate, its key and the CAs.
func (s *CertStore) TLSFiles() Files { return login.TLSFiles(s.dir) }

// GossipKeyFile returns the path of the cluster's gossip keys, or "" if there are none.
func (s *CertStore) GossipKeyFile() string {
	path := filepath.Join(s.dir, renewal.GossipKeysFile)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// CoordinatorAddresses returns the coordinators' addresses at the last renewal, each as HOST:PORT.
func (s *CertStore) CoordinatorAddresses() []string {
	text, _ := s.readFile(login.CoordinatorsFile) // ignore the error, because the file doesn't exist before the first renewal
	return strings.Fields(string(text))
}

// ReadGossipKeys returns the content of the file of gossip keys.
func (s *CertStore) ReadGossipKeys() ([]byte, error) { return s.readFile(renewal.GossipKeysFile) }

func (s *CertStore) readFile(name string) ([]byte, error) {
	if s.inMemory != nil {
		return s.inMemory.readFile(name), nil
	}
	return os.ReadFile(filepath.Join(s.dir, name))
}

func (s *CertStore) readCertificate() (*x509.Certificate, error) {
	text, err := s.readFile(login.KeyPairFile)
	if err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(text, text)
	return pair.Leaf, err
}

// RenewIfDue requests a new certificate and the coordinators' addresses if the current certificate is still a token, or
// is due for renewal. The name matters only when a worker's token is exchanged: it becomes the new
// certificate's name. If the renewal fails while the current certificate is still usable, RenewIfDue logs the error
// and returns nil.
func (s *CertStore) RenewIfDue(ctx context.Context, name string, log *slog.Logger, dial func() (CoordinatorConn, error)) error {
	s.renewMu.Lock()
	defer s.renewMu.Unlock()

	cert, err := s.readCertificate()
	if err != nil {
		return err
	}
	isToken := mtls.PeerFromCertificate(cert).HasAnyRole(Newcomer)
	now := time.Now()
	if !isToken && now.Before(renewal.DueAt(cert)) {
		return nil
	}

	renewed, err := s.requestCertificate(ctx, name, dial)
	if err != nil {
		if isToken || now.After(cert.NotAfter) {
			return err
		}
		log.Warn("certificate not renewed; using the current one for now",
			"name", cert.Subject.CommonName, "expires", cert.NotAfter, "error", err)
		return nil
	}
	log.Info("certificate renewed", "name", renewed.Subject.CommonName, "expires", renewed.NotAfter)
	return nil
}

// requestCertificate requests a certificate for a new key, and saves both.
func (s *CertStore) requestCertificate(ctx context.Context, name string, dial func() (CoordinatorConn, error)) (*x509.Certificate, error) {
	conn, err := dial()
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	files, err := renewal.Request(ctx, conn, name)
	if err != nil {
		return nil, api.AsError(err)
	}

	if err := s.saveFiles(files); err != nil {
		return nil, fmt.Errorf("the new certificate: %w", err)
	}
	return s.readCertificate()
}

// saveFiles validates the files and writes them.
func (s *CertStore) saveFiles(files CredentialFiles) error {
	keys, err := files.ParseKeys(s.TLSFiles())
	if err != nil {
		return err
	}
	if s.inMemory != nil {
		s.inMemory.replaceFiles(files, keys)
		return nil
	}
	return files.Save(s.dir)
}
