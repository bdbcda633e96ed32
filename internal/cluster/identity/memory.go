package identity

import (
	"log/slog"
	"time"

	"github.com/millrace/millrace/internal/base/mtls"
)

// Content maps the names of the files in an Own folder to their bytes. It includes private keys, and is never
// modified.
type Content map[string][]byte

// Content returns the initial content for OwnInMemory. It fails if the token has expired.
func (t *Token) Content() (Content, error) {
	if err := t.checkExpiry(time.Now()); err != nil {
		return nil, err
	}
	return contentOf(t.cert.PrivateKey, t.cert.Leaf.Raw, t.authorities(), t.gossipKeys)
}

// HasGossipKeys reports whether the cluster encrypts its gossip.
func (c Content) HasGossipKeys() bool { return len(c[ownKeys]) > 0 }

func (c Content) parse(names Files) (*mtls.Keys, error) {
	return names.Parse(c[ownPair], c[ownPair], c[mtls.CAFile])
}

// memory holds the files of an Own that has no folder on disk.
type memory struct {
	reloader *Reloader
	content  Content // guarded by the reloader's mutex
	renewed  func(Content)
}

// OwnInMemory returns an Own that keeps its files in memory, and a Reloader for its certificate. The optional
// callback `renewed` receives the new content after each renewal.
func OwnInMemory(c Content, renewed func(Content)) (*Own, *Reloader, error) {
	o := &Own{}
	keys, err := c.parse(o.Files())
	if err != nil {
		return nil, nil, err
	}
	o.memory = &memory{&Reloader{log: slog.Default(), loaded: keys}, c, renewed}
	return o, o.memory.reloader, nil
}

func (m *memory) read(name string) []byte {
	m.reloader.mu.Lock()
	defer m.reloader.mu.Unlock()
	return m.content[name]
}

func (m *memory) replace(c Content, keys *mtls.Keys) {
	if m.renewed != nil {
		m.renewed(c)
	}
	m.reloader.mu.Lock()
	defer m.reloader.mu.Unlock()
	m.content = c
	m.reloader.loaded = keys
}
