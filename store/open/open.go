// Package open finds the store that a path or a URL names: a folder, or a bucket
// of S3, Google Cloud Storage or Azure. It is apart from package store so that
// only those who open stores link the clients of buckets.
package open

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/millrace/millrace/store"
)

// Store opens a store, and looks whether it answers. It is a folder's path, or a
// URL: s3://BUCKET, gs://BUCKET or azblob://CONTAINER, with a folder in it if
// wanted, and with ?endpoint=URL for other servers that speak the same protocol.
func Store(ctx context.Context, where string) (store.Store, error) {
	if !strings.Contains(where, "://") {
		return openFolder(where)
	}
	u, err := url.Parse(where)
	if err != nil { // its text may hold a secret
		return nil, errors.New("open the store: invalid URL: check for spaces and for a stray colon or percent sign")
	}
	s, err := openBucket(u)
	if err != nil {
		return nil, fmt.Errorf("open the store %s: %w", plain(u), err)
	}
	for _, err := range s.List(ctx, "", "") {
		if err != nil {
			s.Close()
			return nil, fmt.Errorf("open the store %s: %w", plain(u), err)
		}
		break
	}
	return s, nil
}

func openFolder(path string) (store.Store, error) {
	if path == "" {
		return nil, errors.New("open the store: it has no name; give a folder's path, or s3://, gs:// or azblob:// and a bucket")
	}
	return store.OpenFolder(path)
}

// plain is a URL without what could be a secret.
func plain(u *url.URL) string { return u.Scheme + "://" + u.Host + u.Path }

// A service is what a scheme stands for, with the parameters that its URLs take.
type service struct {
	open       func(name string, q url.Values) (client, error)
	parameters []string
}

var services = map[string]service{
	"s3":     {openS3, []string{"endpoint", "region"}},
	"gs":     {openGoogle, []string{"endpoint"}},
	"azblob": {openAzure, []string{"endpoint", "account"}},
}

func openBucket(u *url.URL) (store.Store, error) {
	kind, ok := services[u.Scheme]
	q := u.Query()
	switch {
	case !ok:
		return nil, errors.New("a store is a folder's path, or a URL that begins with s3://, gs:// or azblob://")
	case u.User != nil:
		return nil, errors.New("remove the credentials from the URL: they come from the environment, see docs/store.md")
	case u.Host == "":
		return nil, errors.New("the bucket's name is missing after ://")
	}
	for name := range q {
		if !slices.Contains(kind.parameters, name) {
			return nil, fmt.Errorf("there is no parameter %q, only %s", name, strings.Join(kind.parameters, " and "))
		}
	}
	c, err := kind.open(u.Host, q)
	if err != nil {
		return nil, err
	}
	folder := strings.Trim(u.Path, "/")
	if folder == "" {
		return &bucket{client: c}, nil
	}
	return store.Under(&bucket{client: c}, folder), store.CheckName(folder)
}
