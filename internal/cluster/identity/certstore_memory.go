package identity

import (
	"log/slog"
	"time"

	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/renewal"
)

// CredentialFiles are the files of a CertStore.
type CredentialFiles = renewal.Files

// CredentialFiles returns the initial content for NewInMemoryCertStore. It fails if the token has expired.
func (t *Token) CredentialFiles() (CredentialFiles, error) {
	if err := t.checkExpiry(time.Now()); err != nil {
		return nil, err
	}
	return renewal.EncodeFiles(t.cert.PrivateKey, t.cert.Leaf.Raw, encodeCertificates(t.caCerts), t.gossipKeys)
}

// inMemoryCertFiles holds the files of a CertStore that has no folder on disk.
type inMemoryCertFiles struct {
	certReloader *CertReloader
	files        CredentialFiles // guarded by the reloader's mutex
	onRenewal    func(CredentialFiles)
}

// NewInMemoryCertStore returns a CertStore that keeps its files in memory, and a CertReloader for its certificate. The
// optional callback onRenewal receives the new files after each renewal.
func NewInMemoryCertStore(files CredentialFiles, onRenewal func(CredentialFiles)) (*CertStore, *CertReloader, error) {
	s := &CertStore{}
	keys, err := files.ParseKeys(s.TLSFiles())
	if err != nil {
		return nil, nil, err
	}

	reloader := &CertReloader{log: slog.Default(), loadedTLSKeys: keys}
	s.inMemory = &inMemoryCertFiles{certReloader: reloader, files: files, onRenewal: onRenewal}
	return s, reloader, nil
}

func (m *inMemoryCertFiles) readFile(name string) []byte {
	m.certReloader.mu.Lock()
	defer m.certReloader.mu.Unlock()
	return m.files[name]
}

// replaceFiles stores renewed files, and makes the reloader use their keys for new connections.
func (m *inMemoryCertFiles) replaceFiles(files CredentialFiles, keys *mtls.Keys) {
	if m.onRenewal != nil {
		m.onRenewal(files)
	}

	m.certReloader.mu.Lock()
	defer m.certReloader.mu.Unlock()
	m.files = files
	m.certReloader.loadedTLSKeys = keys
}
