package storetest

import (
	"crypto/rand"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"
)

// Bucket is a bucket for a job's data, behind a Proxy. Its own methods bypass the proxy, share no code with
// package bucket, and fail the test on an error.
type Bucket struct {
	*Proxy
	// Server is the emulator. Server.URL names another bucket in the same emulator, which tests can use as a
	// store.
	Server *Server
	// Name is unique, because a process caches its clients by bucket name.
	Name string

	t      testing.TB
	client bucketClient
}

// NewBucket starts an emulator with an empty bucket. The scheme is one of Schemes. The emulator and the bucket are
// removed when the test ends. Calling NewBucket marks the test as long. The emulator for "gs" starts fastest; "az"
// takes seconds.
func NewBucket(t testing.TB, scheme string) *Bucket {
	t.Helper()
	s := NewServer(t, scheme)
	t.Cleanup(func() { s.Close() })
	return s.NewBucket(t)
}

// NewBucket adds an empty bucket with a proxy of its own.
func (s *Server) NewBucket(t testing.TB) *Bucket {
	t.Helper()
	name := "data-" + strings.ToLower(rand.Text()[:10])
	b := &Bucket{Proxy: newProxy(t, s.Endpoint(), name), Server: s, Name: name, t: t}
	var err error
	b.client, err = s.createBucket(s.Endpoint(), name)
	b.failOnError(err)
	if s.scheme == "az" {
		b.directories = &lastingDirectories{client: b.client, names: map[string]bool{}}
	}
	return b
}

// Directories returns the directories that requests through the proxy have created and not deleted, sorted. Only a
// bucket on Azure has directories, because its proxy imitates a hierarchical namespace.
func (b *Bucket) Directories() []string {
	if b.directories == nil {
		return nil
	}
	return b.directories.list()
}

func (b *Bucket) failOnError(err error) {
	b.t.Helper()
	if err != nil {
		b.t.Fatalf("%s: %v", b.URL(""), err)
	}
}

// URL returns the location of a key or a pattern. For "", it returns the location of the bucket.
func (b *Bucket) URL(key string) string {
	if key != "" {
		key = "/" + key
	}
	return b.Server.scheme + "://" + b.Name + key
}

// DataRootURL returns the URL of a key prefix, with settings that send requests through the proxy. A process that uses
// this URL as a data root needs only the credentials from Server.Env.
func (b *Bucket) DataRootURL(prefix string) string {
	return b.URL(prefix) + fmt.Sprintf(b.Server.urlQueryFormat, b.Endpoint)
}

// Env returns the environment variables that give a process the proxy's address and the credentials.
func (b *Bucket) Env() []string {
	return append(slices.Clone(b.Server.env), fmt.Sprintf(b.Server.endpointEnvFormat, b.Endpoint))
}

// Setenv sets Env in this process, until the test ends. The test can't be parallel.
func (b *Bucket) Setenv() {
	for _, pair := range b.Env() {
		name, value, _ := strings.Cut(pair, "=")
		b.t.Setenv(name, value)
	}
}

// Put creates or replaces an object.
func (b *Bucket) Put(key, content string) {
	b.t.Helper()
	b.failOnError(b.client.put(key, content))
}

// PutFile copies a local file to an object.
func (b *Bucket) PutFile(key, path string) {
	b.t.Helper()
	content, err := os.ReadFile(path)
	b.failOnError(err)
	b.Put(key, string(content))
}

// PutAll writes several objects concurrently. The map gives the content for each key.
func (b *Bucket) PutAll(contents map[string]string) {
	b.t.Helper()
	var group errgroup.Group
	group.SetLimit(maxConcurrentPuts)
	for key, content := range contents {
		group.Go(func() error { return b.client.put(key, content) })
	}
	b.failOnError(group.Wait())
}

// Get returns an object's content.
func (b *Bucket) Get(key string) string {
	b.t.Helper()
	content, err := b.client.get(key)
	b.failOnError(err)
	return content
}

// Keys returns the keys that begin with a prefix, sorted.
func (b *Bucket) Keys(prefix string) []string {
	b.t.Helper()
	keys, err := b.client.listKeys(prefix)
	b.failOnError(err)
	slices.Sort(keys)
	return keys
}

// Remove deletes an object.
func (b *Bucket) Remove(key string) {
	b.t.Helper()
	b.failOnError(b.client.remove(key))
}
