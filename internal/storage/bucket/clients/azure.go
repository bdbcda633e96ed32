package clients

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// copyPollInterval is the time between two status requests for a pending copy.
	copyPollInterval = 200 * time.Millisecond
	// azureServiceVersion is the version of Azure's API that all requests use. It is the first that can start a listing
	// at a given name. The SDK's default is the newest version, which accounts reject until its rollout reaches them.
	azureServiceVersion = "2026-02-06"
)

// azureVersionPolicy sets azureServiceVersion on a request, before the request is signed.
type azureVersionPolicy struct{}

func (azureVersionPolicy) Do(req *policy.Request) (*http.Response, error) {
	// The SDK sets the header under this key, so Header.Set would add a second value.
	req.Raw().Header["x-ms-version"] = []string{azureServiceVersion}
	return req.Next()
}

// azureClient implements providerClient for Azure Blob Storage, where a bucket is called a container and an object a
// blob. The SDK's own retries are turned off, because cloudBucket retries.
type azureClient struct {
	*container.Client
	isAuthenticated bool
}

func (a azureClient) hasCredentials() bool { return a.isAuthenticated }

// openAzure opens a container. It finds the account, endpoint and credentials in the same way as the Azure CLI, which
// prefers a connection string, then an account key, then a SAS token, and finally a login.
func openAzure(name string, s bucket.Settings, t limitedTransport) (clientFactory, error) {
	options := &container.ClientOptions{
		ClientOptions: policy.ClientOptions{
			Transport:       t.newHTTPClient(),
			Retry:           policy.RetryOptions{MaxRetries: -1},
			PerCallPolicies: []policy.Policy{azureVersionPolicy{}},
		},
	}

	if connection := azureConnectionString(s); connection != "" {
		c, err := container.NewClientFromConnectionString(connection, name, options)
		if err != nil { // don't wrap the error: it may contain a secret
			return nil, errors.New("AZURE_STORAGE_CONNECTION_STRING can't be read")
		}
		return authenticatedAzureFactory(c), nil
	}

	account := cmp.Or(s.Account, os.Getenv("AZURE_STORAGE_ACCOUNT"))
	if account == "" {
		return nil, errors.New("the storage account is missing: set AZURE_STORAGE_ACCOUNT, or add ?account=NAME to the data root or store")
	}
	endpoint, err := bucket.ParseEndpoint(azureEndpoint(s, account))
	if err != nil {
		return nil, err
	}
	address := endpoint.JoinPath(name)

	if secret := getenvForAccount(account, "AZURE_STORAGE_KEY"); secret != "" {
		key, err := container.NewSharedKeyCredential(account, secret)
		if err != nil {
			return nil, errors.New("AZURE_STORAGE_KEY is not a valid storage account key")
		}
		c, err := container.NewClientWithSharedKeyCredential(address.String(), key, options)
		return authenticatedAzureFactory(c), err
	}
	if token := getenvForAccount(account, "AZURE_STORAGE_SAS_TOKEN"); token != "" {
		address.RawQuery = strings.TrimPrefix(strings.TrimSpace(token), "?")
		c, err := container.NewClientWithNoCredential(address.String(), options)
		return authenticatedAzureFactory(c), err
	}
	return func(ctx context.Context, _ time.Duration) (providerClient, error) {
		return azureLogin(ctx, address, options)
	}, nil
}

// azureConnectionString returns the connection string from the environment, or "" if the settings override it.
func azureConnectionString(s bucket.Settings) string {
	connection := os.Getenv("AZURE_STORAGE_CONNECTION_STRING")
	if s.Endpoint != "" || s.Account != "" && s.Account != connectionStringField(connection, "AccountName") {
		return ""
	}
	return connection
}

// connectionStringField returns a field of a connection string, or "" if it has no such field.
func connectionStringField(connection, name string) string {
	_, rest, _ := strings.Cut(";"+connection, ";"+name+"=")
	value, _, _ := strings.Cut(rest, ";")
	return value
}

func azureEndpoint(s bucket.Settings, account string) string {
	return cmp.Or(s.Endpoint, getenvForAccount(account, "AZURE_STORAGE_SERVICE_ENDPOINT"), "https://"+account+".blob.core.windows.net")
}

// findAzureAccount returns the storage account that openAzure connects to, or "" if it is unknown. A host name such as
// NAME.blob.core.windows.net takes precedence over the configured name, which a SAS token or a login doesn't use.
func findAzureAccount(s bucket.Settings) string {
	account := cmp.Or(s.Account, os.Getenv("AZURE_STORAGE_ACCOUNT"))
	endpoint := azureEndpoint(s, account)
	if connection := azureConnectionString(s); connection != "" {
		account = cmp.Or(connectionStringField(connection, "AccountName"), account)
		endpoint = connectionStringField(connection, "BlobEndpoint")
	}

	if u, err := url.Parse(endpoint); err == nil && strings.Contains(u.Host, ".blob.core.") {
		account, _, _ = strings.Cut(u.Host, ".")
	}
	return strings.TrimSuffix(account, "-secondary") // the host name of the account's read-only replica
}

// getenvForAccount returns the value of an environment variable. It returns "" if AZURE_STORAGE_ACCOUNT names a
// different account, because the variable is then meant for that account.
func getenvForAccount(account, name string) string {
	if cmp.Or(os.Getenv("AZURE_STORAGE_ACCOUNT"), account) != account {
		return ""
	}
	return os.Getenv(name)
}

func authenticatedAzureFactory(c *container.Client) clientFactory {
	return func(context.Context, time.Duration) (providerClient, error) { return azureClient{c, true}, nil }
}

// azureLogin returns a client that authenticates with a service principal, the machine's identity or the
// credentials from `az login`. If none of these is available, or the address is not https, the client sends
// unsigned requests.
func azureLogin(ctx context.Context, address *url.URL, options *container.ClientOptions) (providerClient, error) {
	if address.Scheme == "https" {
		identity, err := findAzureIdentity(ctx, options)
		if err == nil {
			c, err := container.NewClient(address.String(), identity, options)
			return azureClient{c, true}, err
		}
		// A user who has configured an identity expects it to be used, so don't fall back to unsigned requests.
		if os.Getenv("AZURE_CLIENT_ID") != "" || ctx.Err() != nil {
			return nil, convertAzureError(err)
		}
	}
	c, err := container.NewClientWithNoCredential(address.String(), options)
	return azureClient{c, false}, err
}

// findAzureIdentity returns the default credential, after checking that it can obtain a token.
func findAzureIdentity(ctx context.Context, options *container.ClientOptions) (azcore.TokenCredential, error) {
	identity, err := azidentity.NewDefaultAzureCredential(&azidentity.DefaultAzureCredentialOptions{
		ClientOptions: policy.ClientOptions{Transport: loginClient, Retry: options.Retry},
	})
	if err != nil {
		return nil, err
	}
	_, err = identity.GetToken(ctx, policy.TokenRequestOptions{Scopes: []string{"https://storage.azure.com/.default"}})
	return identity, err
}

// convertAzureError shortens a multi-line error of the Azure SDK to its HTTP status and error code.
func convertAzureError(err error) error {
	if resp, ok := errors.AsType[*azcore.ResponseError](err); ok {
		return classifyResponse(resp.StatusCode, resp.ErrorCode, "")
	}
	if login, ok := errors.AsType[*azidentity.AuthenticationFailedError](err); ok {
		if login.RawResponse == nil {
			return &requestFailure{class: classUnreachable, message: err.Error()}
		}
		return classifyLoginResponse(login.RawResponse.StatusCode, "")
	}
	return err
}

// derefOrZero returns *p, or the zero value if p is nil. The SDK uses pointers for optional fields.
func derefOrZero[T any](p *T) T { return *cmp.Or(p, new(T)) }

// nilIfEmpty converts an optional request parameter to a pointer. It returns nil for an empty string, so that the
// SDK omits the parameter.
func nilIfEmpty(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}

// metadataValue looks up a metadata value. It ignores the case of the name, because listings and headers
// capitalize names differently.
func metadataValue(metadata map[string]*string, name string) string {
	for key, value := range metadata {
		if strings.EqualFold(key, name) {
			return derefOrZero(value)
		}
	}
	return ""
}

// isAzureFolder reports whether an object's metadata marks it as a folder. In an account with a hierarchical
// namespace, folders otherwise look like empty objects.
func isAzureFolder(metadata map[string]*string) bool {
	return strings.EqualFold(metadataValue(metadata, "hdi_isfolder"), "true")
}

func versionFromAzureETag(etag *azcore.ETag) string { return unquoteETag(string(derefOrZero(etag))) }

func convertAzureBlobs(items []*container.BlobItem) (page []bucket.Object) {
	for _, o := range items {
		if p := derefOrZero(o.Properties); !isAzureFolder(o.Metadata) {
			page = append(page, bucket.Object{
				Key:        derefOrZero(o.Name),
				Size:       derefOrZero(p.ContentLength),
				ModifiedAt: derefOrZero(p.LastModified),
				Version:    versionFromAzureETag(p.ETag),
			})
		}
	}
	return page
}

func (a azureClient) listPage(ctx context.Context, q listRequest) ([]bucket.Object, string, error) {
	if q.delimiter == "" {
		items, next, err := a.listFlatPage(ctx, q)
		return convertAzureBlobs(items), next, err
	}

	resp, err := a.NewListBlobsHierarchyPager(q.delimiter, &container.ListBlobsHierarchyOptions{
		Prefix: nilIfEmpty(q.prefix), StartFrom: nilIfEmpty(q.startAfter), Marker: nilIfEmpty(q.pageToken),
		Include: container.ListBlobsInclude{Metadata: true},
	}).NextPage(ctx)
	page := convertAzureBlobs(derefOrZero(resp.Segment).BlobItems)
	for _, folder := range derefOrZero(resp.Segment).BlobPrefixes {
		page = append(page, bucket.Object{Key: derefOrZero(folder.Name), IsFolder: true})
	}
	return page, derefOrZero(resp.NextMarker), convertAzureError(err)
}

// listFlatPage returns one page of a listing without a delimiter, including the directories of a hierarchical namespace.
func (a azureClient) listFlatPage(ctx context.Context, q listRequest) (_ []*container.BlobItem, next string, _ error) {
	resp, err := a.NewListBlobsFlatPager(&container.ListBlobsFlatOptions{
		Prefix: nilIfEmpty(q.prefix), StartFrom: nilIfEmpty(q.startAfter), Marker: nilIfEmpty(q.pageToken),
		Include: container.ListBlobsInclude{Metadata: true},
	}).NextPage(ctx)
	return derefOrZero(resp.Segment).BlobItems, derefOrZero(resp.NextMarker), convertAzureError(err)
}

func (a azureClient) stat(ctx context.Context, key string) (bucket.Object, string, error) {
	p, err := a.NewBlobClient(key).GetProperties(ctx, nil)
	if isAzureFolder(p.Metadata) {
		err = &requestFailure{class: classObjectMissing}
	}
	o := bucket.Object{
		Key:        key,
		Size:       derefOrZero(p.ContentLength),
		ModifiedAt: derefOrZero(p.LastModified),
		Version:    versionFromAzureETag(p.ETag),
	}
	return o, metadataValue(p.Metadata, writerIDMetadataKey), convertAzureError(err)
}

func (a azureClient) getRange(ctx context.Context, o bucket.Object, offset, length int64) (rangeResponse, error) {
	options := &blob.DownloadStreamOptions{Range: blob.HTTPRange{Offset: offset, Count: max(length, 0)}}
	if o.Version != "" {
		etag := azcore.ETag(strconv.Quote(o.Version))
		options.AccessConditions = &blob.AccessConditions{ModifiedAccessConditions: &blob.ModifiedAccessConditions{IfMatch: &etag}}
	}

	resp, err := a.NewBlobClient(o.Key).DownloadStream(ctx, options)
	return rangeResponse{
		body:          resp.Body,
		version:       versionFromAzureETag(resp.ETag),
		contentRange:  derefOrZero(resp.ContentRange),
		contentLength: *cmp.Or(resp.ContentLength, new(int64(-1))),
	}, convertAzureError(err)
}

// ifAbsentCondition returns the condition that makes a write fail if the object already exists.
func ifAbsentCondition() *blob.AccessConditions {
	return &blob.AccessConditions{ModifiedAccessConditions: &blob.ModifiedAccessConditions{IfNoneMatch: new(azcore.ETagAny)}}
}

func azureBody(data []byte) io.ReadSeekCloser { return streaming.NopCloser(bytes.NewReader(data)) }

func (a azureClient) putIfAbsent(ctx context.Context, u upload, data []byte) error {
	_, err := a.NewBlockBlobClient(u.key).Upload(ctx, azureBody(data), &blockblob.UploadOptions{
		Metadata:         map[string]*string{writerIDMetadataKey: &u.writerID},
		AccessConditions: ifAbsentCondition(),
	})
	return convertAzureError(err)
}

// beginUpload does nothing, because Azure accepts blocks without an upload ID.
func (a azureClient) beginUpload(context.Context, upload) (string, error) { return "", nil }

// putPart uploads one part as an uncommitted block. Azure keeps the uncommitted blocks of all uploads to the same
// name together. To avoid collisions, each block ID starts with the upload's random writerID.
func (a azureClient) putPart(ctx context.Context, u upload, n int, data []byte, _ bool) (string, error) {
	block := base64.StdEncoding.EncodeToString(fmt.Appendf(nil, "%s%06d", u.writerID, n))
	_, err := a.NewBlockBlobClient(u.key).StageBlock(ctx, block, azureBody(data), nil)
	return block, convertAzureError(err)
}

func (a azureClient) completeUpload(ctx context.Context, u upload, blocks []string) error {
	_, err := a.NewBlockBlobClient(u.key).CommitBlockList(ctx, blocks, &blockblob.CommitBlockListOptions{
		Metadata:         map[string]*string{writerIDMetadataKey: &u.writerID},
		AccessConditions: ifAbsentCondition(),
	})
	return convertAzureError(err)
}

// abortUpload does nothing: Azure drops uncommitted blocks after a week.
func (a azureClient) abortUpload(context.Context, upload) error { return nil }

// copyObject starts to copy an object. If id is not empty, the copy has already started, and the method only polls its
// status.
func (a azureClient) copyObject(ctx context.Context, from, to, id string) (string, error) {
	target := a.NewBlobClient(to)
	if id == "" {
		resp, err := target.StartCopyFromURL(ctx, a.NewBlobClient(from).URL(), nil)
		if err != nil {
			return "", convertAzureError(err)
		}
		return interpretCopyStatus(derefOrZero(resp.CopyID), derefOrZero(resp.CopyStatus))
	}

	_ = sleep.For(ctx, copyPollInterval)
	p, err := target.GetProperties(ctx, nil)
	if err != nil {
		return id, convertAzureError(err)
	} else if derefOrZero(p.CopyID) != id {
		return "", &requestFailure{class: classTransient, message: "another writer has replaced the copy"}
	}
	return interpretCopyStatus(id, derefOrZero(p.CopyStatus))
}

// interpretCopyStatus converts a copy's status to the results of copyObject.
func interpretCopyStatus(id string, status blob.CopyStatusType) (string, error) {
	switch {
	case status == blob.CopyStatusTypeSuccess:
		return "", nil
	case status == blob.CopyStatusTypePending && id != "":
		return id, nil
	}
	return "", &requestFailure{class: classRefused, message: fmt.Sprintf("the copy has the status %q: run the job again", status)}
}

func (a azureClient) deleteObjects(ctx context.Context, keys []string) error {
	_, err := a.NewBlobClient(keys[0]).Delete(ctx, nil)
	return convertAzureError(err)
}
