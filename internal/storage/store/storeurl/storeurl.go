// Package storeurl opens a store by its path or URL: a folder, or a bucket in S3, Google Cloud
// Storage or Azure. It is separate from package store so that only the programs that open stores
// link the cloud clients.
package storeurl

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/storage/store"
)

const storeLocationAdvice = "give a folder's path, or s3://, gs:// or az:// and a bucket"

// Open opens a store and checks that it is reachable. The path is that of a folder, or a
// URL: s3://BUCKET, gs://BUCKET or az://CONTAINER. A URL may add a folder in the bucket,
// and settings such as ?endpoint=URL.
func Open(ctx context.Context, path string) (store.Store, error) {
	if path == "" {
		return nil, errors.New("open the store: it has no name; " + storeLocationAdvice)
	}
	if !location.IsURL(path) {
		return store.OpenFolder(path)
	}

	l, settings, err := bucket.ParseSettings(path)
	if err != nil {
		return nil, fmt.Errorf("open the store: %w", err)
	}
	s, err := openBucket(l, settings)
	if err != nil {
		return nil, toStoreError("open the store", l.String(), err)
	}

	// Opening a bucket sends no request, so list one object to check that the bucket is reachable.
	for _, err := range s.List(ctx, "", "") {
		if err != nil {
			s.Close()
			return nil, fmt.Errorf("open the store %s: %w", l, err)
		}
		break
	}
	return s, nil
}

// OpenForReading opens a store that exists, for reading. Unlike Open, it writes nothing.
func OpenForReading(ctx context.Context, path string) (store.Store, error) {
	if location.IsURL(path) {
		return Open(ctx, path)
	}
	return store.OpenFolderForReading(path)
}

func openBucket(l location.Location, settings bucket.Settings) (store.Store, error) {
	if l.IsWeb() {
		return nil, errors.New("a web server can only be read; " + storeLocationAdvice)
	}

	settings.IsClusterStore = true
	b, err := bucket.Open(l, settings)
	if err != nil {
		return nil, err
	}

	folder := strings.Trim(l.Key, "/")
	if folder == "" {
		return bucketStore{b}, nil
	}
	return store.WithPrefix(bucketStore{b}, folder), store.CheckName(folder)
}
