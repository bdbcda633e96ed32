package storetest

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// This file implements bucketClient for the emulators of S3, Google Cloud Storage and Azure. Tests use these clients to
// prepare and inspect a bucket, so they deliberately share no code with the client that Millrace uses.

// maxConcurrentPuts is how many objects are written at once.
const maxConcurrentPuts = 8

// bucketClient is a minimal client for one bucket of an emulator.
type bucketClient interface {
	put(key, content string) error
	get(key string) (string, error)
	listKeys(prefix string) ([]string, error)
	remove(key string) error
}

func readAndClose(body io.ReadCloser, err error) (string, error) {
	if err != nil {
		return "", err
	}
	defer body.Close()
	content, err := io.ReadAll(body)
	return string(content), err
}

type s3Client struct {
	client *minio.Client
	bucket string
}

func createS3Bucket(endpoint, name string) (bucketClient, error) {
	c, err := minio.New(strings.TrimPrefix(endpoint, "http://"), &minio.Options{
		Creds: credentials.NewStaticV4("user", "password", ""), Region: "us-east-1",
	})
	if err != nil {
		return nil, err
	}
	return s3Client{c, name}, c.MakeBucket(context.Background(), name, minio.MakeBucketOptions{})
}

func (s s3Client) put(key, content string) error {
	_, err := s.client.PutObject(
		context.Background(),
		s.bucket,
		key,
		strings.NewReader(content),
		int64(len(content)),
		minio.PutObjectOptions{DisableContentSha256: true},
	)
	return err
}

func (s s3Client) get(key string) (string, error) {
	return readAndClose(s.client.GetObject(context.Background(), s.bucket, key, minio.GetObjectOptions{}))
}

func (s s3Client) listKeys(prefix string) (keys []string, err error) {
	for o := range s.client.ListObjectsIter(context.Background(), s.bucket, minio.ListObjectsOptions{Prefix: prefix, Recursive: true}) {
		if o.Err != nil {
			return nil, o.Err
		}
		keys = append(keys, o.Key)
	}
	return keys, nil
}

func (s s3Client) remove(key string) error {
	return s.client.RemoveObject(context.Background(), s.bucket, key, minio.RemoveObjectOptions{})
}

type gcsClient struct{ endpoint, objectsPath string }

var gcsHTTPClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: maxConcurrentPuts}}

func createGCSBucket(endpoint, name string) (bucketClient, error) {
	g := gcsClient{endpoint, "/storage/v1/b/" + name + "/o"}
	_, err := g.sendRequest(http.MethodPost, "/storage/v1/b", fmt.Sprintf(`{"name":%q}`, name))
	return g, err
}

func (g gcsClient) sendRequest(method, path, body string) (string, error) {
	req, err := http.NewRequest(method, g.endpoint+path, strings.NewReader(body))
	if err != nil {
		return "", err
	}

	resp, err := gcsHTTPClient.Do(req)
	if err != nil {
		return "", err
	}

	content, err := readAndClose(resp.Body, nil)
	if resp.StatusCode >= http.StatusMultipleChoices {
		return "", fmt.Errorf("%s %s: %s", method, path, resp.Status)
	}
	return content, err
}

func (g gcsClient) put(key, content string) error {
	_, err := g.sendRequest(http.MethodPost, "/upload"+g.objectsPath+"?uploadType=media&name="+url.QueryEscape(key), content)
	return err
}

func (g gcsClient) get(key string) (string, error) {
	return g.sendRequest(http.MethodGet, g.objectsPath+"/"+url.PathEscape(key)+"?alt=media", "")
}

func (g gcsClient) listKeys(prefix string) (keys []string, err error) {
	content, err := g.sendRequest(http.MethodGet, g.objectsPath+"?maxResults=10000000&prefix="+url.QueryEscape(prefix), "")
	if err != nil {
		return nil, err
	}
	var page struct{ Items []struct{ Name string } }
	err = json.Unmarshal([]byte(content), &page)
	for _, o := range page.Items {
		keys = append(keys, o.Name)
	}
	return keys, err
}

func (g gcsClient) remove(key string) error {
	_, err := g.sendRequest(http.MethodDelete, g.objectsPath+"/"+url.PathEscape(key), "")
	return err
}

type azureClient struct{ client *container.Client }

// azureVersionPolicy replaces the SDK's service version, which is too new for Azurite.
type azureVersionPolicy struct{}

func (azureVersionPolicy) Do(req *policy.Request) (*http.Response, error) {
	// The SDK sets the header under this key.
	req.Raw().Header["x-ms-version"] = []string{newestAzureVersion}
	return req.Next()
}

func createAzureContainer(endpoint, name string) (bucketClient, error) {
	key, err := container.NewSharedKeyCredential(azuriteAccount, azuriteKey)
	if err != nil {
		return nil, err
	}
	options := &container.ClientOptions{}
	options.PerCallPolicies = []policy.Policy{azureVersionPolicy{}}
	c, err := container.NewClientWithSharedKeyCredential(endpoint+"/"+azuriteAccount+"/"+name, key, options)
	if err == nil {
		_, err = c.Create(context.Background(), nil)
	}
	return azureClient{c}, err
}

func (a azureClient) put(key, content string) error {
	_, err := a.client.NewBlockBlobClient(key).UploadBuffer(context.Background(), []byte(content), nil)
	return err
}

func (a azureClient) get(key string) (string, error) {
	resp, err := a.client.NewBlobClient(key).DownloadStream(context.Background(), nil)
	return readAndClose(resp.Body, err)
}

func (a azureClient) listKeys(prefix string) (keys []string, err error) {
	for pages := a.client.NewListBlobsFlatPager(&container.ListBlobsFlatOptions{Prefix: &prefix}); pages.More(); {
		page, err := pages.NextPage(context.Background())
		if err != nil {
			return nil, err
		}
		for _, o := range page.Segment.BlobItems {
			keys = append(keys, *o.Name)
		}
	}
	return keys, nil
}

func (a azureClient) remove(key string) error {
	_, err := a.client.NewBlobClient(key).Delete(context.Background(), nil)
	return err
}
