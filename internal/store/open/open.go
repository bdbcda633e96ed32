// Package open opens a store by its path or URL: a folder, or a bucket in S3, Google Cloud
// Storage or Azure. It decides which requests to a bucket are retried. It is separate from
// package store so that only the programs that open stores link the cloud clients.
package open

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/store"
)

// Store opens a store and checks that it is reachable. The location is a folder's path or a
// URL: s3://BUCKET, gs://BUCKET or azblob://CONTAINER. A URL may add a folder in the bucket,
// and ?endpoint=URL for a compatible server.
func Store(ctx context.Context, location string) (store.Store, error) {
	if !strings.Contains(location, "://") {
		return openFolder(location)
	}
	u, err := url.Parse(location)
	if err != nil { // the error may contain a secret
		return nil, errors.New("open the store: invalid URL: check for spaces and for a stray colon or percent sign")
	}
	s, err := openBucket(u)
	if err != nil {
		return nil, fmt.Errorf("open the store %s: %w", redacted(u), err)
	}
	for _, err := range s.List(ctx, "", "") {
		if err != nil {
			s.Close()
			return nil, fmt.Errorf("open the store %s: %w", redacted(u), err)
		}
		break
	}
	return s, nil
}

// View opens a store that exists, for reading. Unlike Store, it writes nothing.
func View(ctx context.Context, location string) (store.Store, error) {
	if strings.Contains(location, "://") {
		return Store(ctx, location)
	}
	return store.ViewFolder(location)
}

func openFolder(path string) (store.Store, error) {
	if path == "" {
		return nil, errors.New("open the store: it has no name; give a folder's path, or s3://, gs:// or azblob:// and a bucket")
	}
	return store.OpenFolder(path)
}

// redacted formats a URL without its user and query, which may contain secrets.
func redacted(u *url.URL) string { return u.Scheme + "://" + u.Host + u.Path }

// service is a cloud provider, with the query parameters that its URLs accept.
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
		return nil, errors.New("remove the credentials from the URL: they come from the environment, see docs/reference/store.md")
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
