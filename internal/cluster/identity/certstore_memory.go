package identity

import (
	"log/slog"
	"time"

	"github.com/millrace/millrace/internal/base/mtls"
)

// CredentialFiles maps the names of the files in an Own folder to their bytes. It includes private keys, and is never
// modified.
type CredentialFiles map[string][]byte

// CredentialFiles returns the initial content for NewInMemoryCertStore. It fails if the token has expired.
func (t *Token) CredentialFiles() (CredentialFiles, error) {
	if err := t.checkExpiry(time.Now()); err != nil {
		return nil, err
	}
	return encodeCredentialFiles(t.cert.PrivateKey, t.cert.Leaf.Raw, t.caCertsPEM(), t.gossipKeys)
}

// HasGossipKeys reports whether the cluster encrypts its gossip.
func (c CredentialFiles) HasGossipKeys() bool { return len(c[gossipKeysFile]) > 0 }

func (c CredentialFiles) parseKeys(paths Files) (*mtls.Keys, error) {
	return paths.Parse(c[keyPairFile], c[keyPairFile], c[mtls.CAFile])
}

// memoryBackend holds the files of an Own that has no folder on disk.
type memoryBackend struct {
	reloader  *Reloader
	files     CredentialFiles // guarded by the reloader's mutex
	onRenewal func(CredentialFiles)
}

// NewInMemoryCertStore returns an Own that keeps its files in memory, and a Reloader for its certificate. The optional
// callback `renewed` receives the new content after each renewal.
func NewInMemoryCertStore(c CredentialFiles, onRenewal func(CredentialFiles)) (*CertStore, *Reloader, error) {
	s := &CertStore{}
	keys, err := c.parseKeys(s.TLSFiles())
	if err != nil {
		return nil, nil, err
	}
	s.inMemory = &memoryBackend{&Reloader{log: slog.Default(), loadedKeys: keys}, c, onRenewal}
	return s, s.inMemory.reloader, nil
}

func (m *memoryBackend) readFile(name string) []byte {
	m.reloader.mu.Lock()
	defer m.reloader.mu.Unlock()
	return m.files[name]
}

func (m *memoryBackend) replaceFiles(c CredentialFiles, keys *mtls.Keys) {
	if m.onRenewal != nil {
		m.onRenewal(c)
	}
	m.reloader.mu.Lock()
	defer m.reloader.mu.Unlock()
	m.files = c
	m.reloader.loadedKeys = keys
}
