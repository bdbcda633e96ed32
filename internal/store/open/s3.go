package open

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"net/http"
	"net/url"
	"os"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/millrace/millrace/internal/store"
)

// credentialsTimeout limits a request to the instance metadata service.
const credentialsTimeout = 3 * time.Second

// s3 is the client for S3 and compatible servers.
type s3 struct {
	minio.Core
	bucket string
}

// openS3 opens a bucket with the standard AWS credentials and region.
func openS3(name string, q url.Values) (client, error) {
	endpoint, err := parseEndpoint(cmp.Or(q.Get("endpoint"), os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), "https://s3.amazonaws.com"))
	if err != nil {
		return nil, err
	}
	creds := credentials.NewChainCredentials([]credentials.Provider{
		&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}, &credentials.IAM{},
	})
	if found, err := creds.GetWithContext(&credentials.CredContext{Client: &http.Client{Timeout: credentialsTimeout}}); err != nil || found.AccessKeyID == "" {
		return nil, errors.New("no credentials for S3 are found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write them into ~/.aws/credentials, or give the machine a role")
	}
	core, err := minio.NewCore(endpoint.Host, &minio.Options{
		Creds:      creds,
		Secure:     endpoint.Scheme == "https",
		Transport:  transport,
		Region:     cmp.Or(q.Get("region"), os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION")),
		MaxRetries: 1,
	})
	if err != nil {
		return nil, err
	}
	return s3{*core, name}, nil
}

func (s s3) put(ctx context.Context, name, writerID string, data []byte) error {
	o := withWriterID(writerID)
	o.SetMatchETagExcept("*")
	_, err := s.PutObject(ctx, s.bucket, name, bytes.NewReader(data), int64(len(data)), "", "", o)
	return err
}

func withWriterID(writerID string) minio.PutObjectOptions {
	return minio.PutObjectOptions{UserMetadata: map[string]string{writerKey: writerID}}
}

func (s s3) writerID(ctx context.Context, name string) (string, error) {
	o, err := s.StatObject(ctx, s.bucket, name, minio.StatObjectOptions{})
	return o.UserMetadata[http.CanonicalHeaderKey(writerKey)], err
}

func (s s3) begin(ctx context.Context, name, writerID string) (upload, error) {
	id, err := s.NewMultipartUpload(ctx, s.bucket, name, withWriterID(writerID))
	return &s3Upload{s3: s, name: name, id: id}, err
}

type s3Upload struct {
	s3
	name, id string
	parts    []minio.CompletePart
}

func (u *s3Upload) putPart(ctx context.Context, n int, data []byte, _ bool) error {
	part, err := u.PutObjectPart(ctx, u.bucket, u.name, u.id, n+1, bytes.NewReader(data), int64(len(data)), minio.PutObjectPartOptions{})
	u.parts = append(u.parts[:n], minio.CompletePart{PartNumber: n + 1, ETag: part.ETag})
	return err
}

func (u *s3Upload) finish(ctx context.Context) error {
	var o minio.PutObjectOptions
	o.SetMatchETagExcept("*")
	_, err := u.CompleteMultipartUpload(ctx, u.bucket, u.name, u.id, u.parts, o)
	return err
}

func (u *s3Upload) abort(ctx context.Context) {
	u.AbortMultipartUpload(ctx, u.bucket, u.name, u.id) //nolint:errcheck // a lifecycle rule of the bucket can remove leftovers
}

func (s s3) get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	var o minio.GetObjectOptions
	if offset > 0 || length >= 0 {
		o.Set("Range", byteRange(offset, length))
	}
	body, _, _, err := s.GetObject(ctx, s.bucket, name, o)
	return body, err
}

func (s s3) list(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		for o := range s.ListObjectsIter(ctx, s.bucket, minio.ListObjectsOptions{Prefix: prefix, StartAfter: after, Recursive: true}) {
			if !yield(store.Object{Name: o.Key, Size: o.Size, Changed: o.LastModified}, o.Err) {
				return
			}
		}
	}
}

func (s s3) remove(ctx context.Context, name string) error {
	return s.RemoveObject(ctx, s.bucket, name, minio.RemoveObjectOptions{})
}

func (s s3) classify(err error) errorClass {
	var response minio.ErrorResponse
	if !errors.As(err, &response) {
		return transient
	}
	switch response.Code {
	case "PreconditionFailed":
		return exists
	case "NoSuchKey":
		return missing
	case "InvalidRange":
		return pastEnd
	case "ConditionalRequestConflict", "SlowDown":
		return transient
	}
	return classifyStatus(response.StatusCode)
}
