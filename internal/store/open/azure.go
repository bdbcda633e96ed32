package open

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"net/url"
	"os"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/to"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/bloberror"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/millrace/millrace/internal/store"
)

// azure is the client for Azure Blob Storage.
type azure struct{ *container.Client }

// openAzure opens a container with the standard Azure credentials.
func openAzure(name string, q url.Values) (client, error) {
	options := &container.ClientOptions{ClientOptions: policy.ClientOptions{
		Transport: &http.Client{Transport: transport},
		Retry:     policy.RetryOptions{MaxRetries: -1},
	}}
	if connection := os.Getenv("AZURE_STORAGE_CONNECTION_STRING"); connection != "" && len(q) == 0 {
		c, err := container.NewClientFromConnectionString(connection, name, options)
		if err != nil { // the error may contain a secret
			return nil, errors.New("AZURE_STORAGE_CONNECTION_STRING can't be read")
		}
		return azure{c}, nil
	}
	account := cmp.Or(q.Get("account"), os.Getenv("AZURE_STORAGE_ACCOUNT"))
	if account == "" {
		return nil, errors.New("the storage account is missing: add ?account=NAME, or set AZURE_STORAGE_ACCOUNT")
	}
	endpoint, err := parseEndpoint(cmp.Or(q.Get("endpoint"), "https://"+account+".blob.core.windows.net"))
	if err != nil {
		return nil, err
	}
	c, err := azureClient(endpoint.JoinPath(name).String(), account, options)
	return azure{c}, err
}

func azureClient(containerURL, account string, options *container.ClientOptions) (*container.Client, error) {
	if secret := os.Getenv("AZURE_STORAGE_KEY"); secret != "" {
		key, err := container.NewSharedKeyCredential(account, secret)
		if err != nil {
			return nil, errors.New("AZURE_STORAGE_KEY is not a valid storage account key")
		}
		return container.NewClientWithSharedKeyCredential(containerURL, key, options)
	}
	identity, err := azidentity.NewDefaultAzureCredential(&azidentity.DefaultAzureCredentialOptions{ClientOptions: options.ClientOptions})
	if err != nil {
		return nil, fmt.Errorf("no credentials for Azure are found: set AZURE_STORAGE_KEY, or run `az login`, or give the machine an identity: %w", err)
	}
	return container.NewClient(containerURL, identity, options)
}

// ifAbsent is the condition that no object has the name.
func ifAbsent() *blob.AccessConditions {
	return &blob.AccessConditions{ModifiedAccessConditions: &blob.ModifiedAccessConditions{IfNoneMatch: to.Ptr(azcore.ETagAny)}}
}

// shorten reduces the SDK's multi-line error to its status and code.
func shorten(err error) error {
	if response, ok := errors.AsType[*azcore.ResponseError](err); ok {
		return httpError{response.StatusCode, response.ErrorCode}
	}
	return err
}

func body(data []byte) io.ReadSeekCloser { return streaming.NopCloser(bytes.NewReader(data)) }

func (a azure) put(ctx context.Context, name, writerID string, data []byte) error {
	_, err := a.NewBlockBlobClient(name).Upload(ctx, body(data), &blockblob.UploadOptions{
		Metadata:         map[string]*string{writerKey: &writerID},
		AccessConditions: ifAbsent(),
	})
	return shorten(err)
}

func (a azure) writerID(ctx context.Context, name string) (string, error) {
	o, err := a.NewBlobClient(name).GetProperties(ctx, nil)
	if writerID := o.Metadata[http.CanonicalHeaderKey(writerKey)]; writerID != nil {
		return *writerID, nil
	}
	return "", shorten(err)
}

func (a azure) begin(_ context.Context, name, writerID string) (upload, error) {
	return &azureUpload{blob: a.NewBlockBlobClient(name), writerID: writerID}, nil
}

// azureUpload stages blocks. Concurrent uploads to one name share its staged blocks, so each
// block ID starts with the writer ID.
type azureUpload struct {
	blob     *blockblob.Client
	writerID string
	blocks   []string
}

func (u *azureUpload) putPart(ctx context.Context, n int, data []byte, _ bool) error {
	block := base64.StdEncoding.EncodeToString(fmt.Appendf(nil, "%s%06d", u.writerID, n))
	u.blocks = append(u.blocks[:n], block)
	_, err := u.blob.StageBlock(ctx, block, body(data), nil)
	return shorten(err)
}

func (u *azureUpload) finish(ctx context.Context) error {
	_, err := u.blob.CommitBlockList(ctx, u.blocks, &blockblob.CommitBlockListOptions{
		Metadata:         map[string]*string{writerKey: &u.writerID},
		AccessConditions: ifAbsent(),
	})
	return shorten(err)
}

func (u *azureUpload) abort(context.Context) {} // Azure drops uncommitted blocks after a week

func (a azure) get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	resp, err := a.NewBlobClient(name).DownloadStream(ctx, &blob.DownloadStreamOptions{Range: blob.HTTPRange{Offset: offset, Count: max(length, 0)}})
	return resp.Body, shorten(err)
}

func (a azure) list(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		pages := a.NewListBlobsFlatPager(&container.ListBlobsFlatOptions{Prefix: &prefix, StartFrom: to.Ptr(after)})
		for pages.More() {
			page, err := pages.NextPage(ctx)
			if err != nil {
				yield(store.Object{}, shorten(err))
				return
			}
			for _, o := range page.Segment.BlobItems {
				if *o.Name >= after && !yield(store.Object{Name: *o.Name, Size: *o.Properties.ContentLength, Changed: *o.Properties.LastModified}, nil) {
					return
				}
			}
		}
	}
}

func (a azure) remove(ctx context.Context, name string) error {
	_, err := a.NewBlobClient(name).Delete(ctx, nil)
	return shorten(err)
}

func (a azure) classify(err error) errorClass {
	response, ok := errors.AsType[httpError](err)
	if !ok {
		return transient
	}
	switch bloberror.Code(response.text) {
	case bloberror.BlobAlreadyExists, bloberror.ConditionNotMet:
		return exists
	case bloberror.BlobNotFound:
		return missing
	}
	return classifyStatus(response.status)
}
