package identity

import (
	"log/slog"
	"time"

	"github.com/millrace/millrace/internal/mtls"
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
	keeper  *Keeper
	content Content // guarded by the keeper's mutex
	renewed func(Content)
}

// OwnInMemory returns an Own that keeps its files in memory, and a Keeper for its certificate. The optional
// callback `renewed` receives the new content after each renewal.
func OwnInMemory(c Content, renewed func(Content)) (*Own, *Keeper, error) {
	o := &Own{}
	keys, err := c.parse(o.Files())
	if err != nil {
		return nil, nil, err
	}
	o.memory = &memory{&Keeper{log: slog.Default(), loaded: keys}, c, renewed}
	return o, o.memory.keeper, nil
}

func (m *memory) read(name string) []byte {
	m.keeper.mu.Lock()
	defer m.keeper.mu.Unlock()
	return m.content[name]
}

func (m *memory) replace(c Content, keys *mtls.Keys) {
	if m.renewed != nil {
		m.renewed(c)
	}
	m.keeper.mu.Lock()
	defer m.keeper.mu.Unlock()
	m.content, m.keeper.loaded = c, keys
}
