package clients

import (
	"bytes"
	"cmp"
	"context"
	"crypto/md5"
	"encoding/base64"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/millrace/millrace/internal/storage/bucket"
)

const s3MaxParts = 10_000

// s3Client implements providerClient for S3 and compatible servers. It sends requests with minio-go, whose own retries
// are turned off, and obtains credentials from the AWS SDK (see s3_config.go).
type s3Client struct {
	bucket           string
	endpointInRegion func(region string) *url.URL
	transport        limitedTransport
	credentials      aws.CredentialsProvider // nil for unsigned requests
	configuredRegion string
	redirectedRegion *atomic.Pointer[string] // the correct region, if the server has named another one
}

func (s *s3Client) hasCredentials() bool { return s.credentials != nil }

// callInBucketRegion runs a request in the bucket's region. If the server names a different region, it repeats the
// request there once.
func (s *s3Client) callInBucketRegion(ctx context.Context, request func(*minio.Core) error) error {
	region := *cmp.Or(s.redirectedRegion.Load(), &s.configuredRegion)
	core, err := s.newMinioClient(ctx, region)
	if err != nil {
		return err
	}

	err = request(core)
	resp, ok := errors.AsType[minio.ErrorResponse](err)
	if !ok {
		return err
	}

	// If the body was not an S3 error, minio-go uses the HTTP status as the code. Discard such a code and its
	// message.
	if strings.HasPrefix(resp.Code, strconv.Itoa(resp.StatusCode)) {
		resp.Code = ""
		resp.Message = ""
	}
	f := classifyResponse(resp.StatusCode, resp.Code, resp.Message)

	// Only the first redirect is followed, which ends the recursion.
	namesOtherRegion := resp.Region != "" && resp.Region != region
	if namesOtherRegion && resp.StatusCode <= http.StatusBadRequest {
		s.redirectedRegion.CompareAndSwap(nil, &resp.Region)
		if *s.redirectedRegion.Load() != region {
			return s.callInBucketRegion(ctx, request)
		}
		f.class = classWrongRegion
	}
	return f
}

// newMinioClient returns a minio-go client for one request, with the current credentials. Creating the client takes
// microseconds, and it has no connections of its own.
func (s *s3Client) newMinioClient(ctx context.Context, region string) (_ *minio.Core, err error) {
	var keys aws.Credentials
	if s.hasCredentials() {
		if keys, err = s.credentials.Retrieve(ctx); err != nil {
			return nil, classifyAWSLoginError(err)
		}
	}

	endpoint := s.endpointInRegion(region)
	core, err := minio.NewCore(endpoint.Host, &minio.Options{
		Creds:      credentials.NewStaticV4(keys.AccessKeyID, keys.SecretAccessKey, keys.SessionToken),
		Secure:     endpoint.Scheme == "https",
		Transport:  contextTransport{ctx, s.transport},
		Region:     region,
		MaxRetries: 1,
	})
	if err != nil {
		return nil, &requestFailure{class: classBadSetup, message: err.Error()}
	}

	// By default, minio-go always connects to S3's dual-stack (IPv4 and IPv6) host names. Use them only if the
	// endpoint has one, because firewalls and private DNS that are set up for the AWS tools may not know them.
	core.SetS3EnableDualstack(strings.Contains(endpoint.Host, ".dualstack."))
	return core, nil
}

// contextTransport attaches a context to each request. It is needed because minio-go's call for a single page of a
// listing takes no context.
type contextTransport struct {
	ctx context.Context
	limitedTransport
}

func (t contextTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := t.limitedTransport.RoundTrip(req.WithContext(t.ctx))
	if err == nil {
		// Remove the Expires header. The object's writer can set it to any text, and minio-go fails if it is not a
		// date.
		resp.Header.Del("Expires")
	}
	return resp, err
}

func convertS3Object(o minio.ObjectInfo) bucket.Object {
	return bucket.Object{Key: o.Key, Size: o.Size, ModifiedAt: o.LastModified, Version: unquoteETag(o.ETag)}
}

func (s *s3Client) listPage(ctx context.Context, q listRequest) (page []bucket.Object, next string, err error) {
	var result minio.ListBucketV2Result
	err = s.callInBucketRegion(ctx, func(c *minio.Core) (err error) {
		result, err = c.ListObjectsV2(s.bucket, q.prefix, q.startAfter, q.pageToken, q.delimiter, 0)
		return err
	})

	for _, o := range result.Contents {
		page = append(page, convertS3Object(o))
	}
	for _, folder := range result.CommonPrefixes {
		page = append(page, bucket.Object{Key: folder.Prefix, IsFolder: true})
	}
	if result.IsTruncated {
		next = result.NextContinuationToken
	}
	return page, next, err
}

func (s *s3Client) stat(ctx context.Context, key string) (bucket.Object, string, error) {
	var o minio.ObjectInfo
	err := s.callInBucketRegion(ctx, func(c *minio.Core) (err error) {
		o, err = c.StatObject(ctx, s.bucket, key, minio.StatObjectOptions{})
		return err
	})

	// The response to a HEAD request has no body, so send a GET to learn the reason for the error.
	if hasClass(err, classRefused) || hasClass(err, classAccessDenied) {
		if resp, reason := s.getRange(ctx, bucket.Object{Key: key}, 0, 1); reason != nil {
			err = reason
		} else {
			resp.body.Close()
		}
	}
	return convertS3Object(o), o.UserMetadata[http.CanonicalHeaderKey(writerIDMetadataKey)], err
}

func (s *s3Client) getRange(ctx context.Context, o bucket.Object, offset, length int64) (resp rangeResponse, err error) {
	var options minio.GetObjectOptions
	if span := formatRangeHeader(offset, length); span != "" {
		options.Set("Range", span)
	}
	if o.Version != "" {
		options.Set("If-Match", strconv.Quote(o.Version))
	}

	err = s.callInBucketRegion(ctx, func(c *minio.Core) error {
		body, info, header, err := c.GetObject(ctx, s.bucket, o.Key, options)
		resp = rangeResponse{body, unquoteETag(info.ETag), header.Get("Content-Range"), info.Size}
		return err
	})
	return resp, err
}

func putOptionsWithWriterID(u upload) minio.PutObjectOptions {
	return minio.PutObjectOptions{UserMetadata: map[string]string{writerIDMetadataKey: u.writerID}}
}

// contentMD5 returns the Content-MD5 header for an upload. S3 requires a checksum in a bucket with Object Lock, and MD5 is
// the only one that all compatible servers accept.
func contentMD5(data []byte) string {
	sum := md5.Sum(data)
	return base64.StdEncoding.EncodeToString(sum[:])
}

func (s *s3Client) putIfAbsent(ctx context.Context, u upload, data []byte) error {
	options := putOptionsWithWriterID(u)
	options.SetMatchETagExcept("*") // sends If-None-Match: *
	// Over plain HTTP, minio-go sends an empty signed body without a Content-Length, which some servers refuse.
	options.DisableContentSha256 = len(data) == 0
	return s.callInBucketRegion(ctx, func(c *minio.Core) error {
		_, err := c.PutObject(ctx, s.bucket, u.key, bytes.NewReader(data), int64(len(data)), contentMD5(data), "", options)
		return err
	})
}

func (s *s3Client) beginUpload(ctx context.Context, u upload) (id string, err error) {
	err = s.callInBucketRegion(ctx, func(c *minio.Core) (err error) {
		id, err = c.NewMultipartUpload(ctx, s.bucket, u.key, putOptionsWithWriterID(u))
		return err
	})
	return id, err
}

func (s *s3Client) putPart(ctx context.Context, u upload, n int, data []byte, _ bool) (etag string, err error) {
	err = s.callInBucketRegion(ctx, func(c *minio.Core) error {
		options := minio.PutObjectPartOptions{Md5Base64: contentMD5(data)}
		part, err := c.PutObjectPart(ctx, s.bucket, u.key, u.multipartID, n+1, bytes.NewReader(data), int64(len(data)), options)
		etag = part.ETag
		return err
	})
	return etag, err
}

func (s *s3Client) completeUpload(ctx context.Context, u upload, etags []string) error {
	var options minio.PutObjectOptions
	if !u.mayOverwrite {
		options.SetMatchETagExcept("*")
	}
	parts := make([]minio.CompletePart, len(etags))
	for i, etag := range etags {
		parts[i] = minio.CompletePart{PartNumber: i + 1, ETag: etag}
	}

	return s.callInBucketRegion(ctx, func(c *minio.Core) error {
		_, err := c.CompleteMultipartUpload(ctx, s.bucket, u.key, u.multipartID, parts, options)
		// After this error, S3 requires a new upload, so only the caller can try again.
		if resp := minio.ToErrorResponse(err); resp.Code == "ConditionalRequestConflict" {
			f := classifyResponse(resp.StatusCode, resp.Code, "another writer has interfered with the upload")
			return &requestFailure{class: classRefused, kindOverride: bucket.ErrUnavailable, message: f.message}
		}
		return err
	})
}

func (s *s3Client) abortUpload(ctx context.Context, u upload) error {
	return s.callInBucketRegion(ctx, func(c *minio.Core) error { return c.AbortMultipartUpload(ctx, s.bucket, u.key, u.multipartID) })
}

func (s *s3Client) copyObject(ctx context.Context, from, to, _ string) (string, error) {
	return "", s.callInBucketRegion(ctx, func(c *minio.Core) error {
		o, err := c.CopyObject(ctx, s.bucket, from, s.bucket, to, nil, minio.CopySrcOptions{}, minio.PutObjectOptions{})
		return checkCopyCompleted(o.ETag, err)
	})
}

// copyPart copies a range of an object into part n of a multipart upload. Parts are counted from 0 here, but from 1 in
// S3.
func (s *s3Client) copyPart(ctx context.Context, u upload, n int, from string, offset, length int64) (etag string, err error) {
	err = s.callInBucketRegion(ctx, func(c *minio.Core) error {
		part, err := c.CopyObjectPart(ctx, s.bucket, from, s.bucket, u.key, u.multipartID, n+1, offset, length, nil)
		etag = part.ETag
		return checkCopyCompleted(etag, err)
	})
	return etag, err
}

// checkCopyCompleted detects a copy that fails after S3 has already sent status 200. The minio-go library reports such
// a copy as successful.
func checkCopyCompleted(etag string, err error) error {
	if err == nil && etag == "" {
		return errIncompleteCopy
	}
	return err
}

func (s *s3Client) deleteObjects(ctx context.Context, keys []string) error {
	if len(keys) == 1 {
		return s.callInBucketRegion(ctx, func(c *minio.Core) error {
			return c.RemoveObject(ctx, s.bucket, keys[0], minio.RemoveObjectOptions{})
		})
	}

	objects := make([]minio.ObjectInfo, len(keys))
	for i, key := range keys {
		objects[i].Key = key
	}
	return s.callInBucketRegion(ctx, func(c *minio.Core) error {
		results, err := c.RemoveObjectsWithIter(ctx, s.bucket, slices.Values(objects), minio.RemoveObjectsOptions{})
		if err != nil {
			return err
		}
		for result := range results {
			if result.Err != nil && minio.ToErrorResponse(result.Err).Code != minio.NoSuchKey {
				return result.Err
			}
		}
		return ctx.Err() // check ctx, because minio-go closes its result channel without an error when ctx ends
	})
}
