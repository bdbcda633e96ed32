package storetest

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// setupRequests is how many objects are written at once.
const setupRequests = 8

// objects is a minimal client for one bucket of an emulator.
type objects interface {
	put(key, content string) error
	get(key string) (string, error)
	keys(prefix string) ([]string, error)
	remove(key string) error
}

func readAll(body io.ReadCloser, err error) (string, error) {
	if err != nil {
		return "", err
	}
	defer body.Close()
	content, err := io.ReadAll(body)
	return string(content), err
}

type s3Objects struct {
	client *minio.Client
	bucket string
}

func createS3(endpoint, name string) (objects, error) {
	c, err := minio.New(strings.TrimPrefix(endpoint, "http://"), &minio.Options{
		Creds: credentials.NewStaticV4("user", "password", ""), Region: "us-east-1",
	})
	if err != nil {
		return nil, err
	}
	return s3Objects{c, name}, c.MakeBucket(context.Background(), name, minio.MakeBucketOptions{})
}

func (s s3Objects) put(key, content string) error {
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

func (s s3Objects) get(key string) (string, error) {
	return readAll(s.client.GetObject(context.Background(), s.bucket, key, minio.GetObjectOptions{}))
}

func (s s3Objects) keys(prefix string) (keys []string, err error) {
	for o := range s.client.ListObjectsIter(context.Background(), s.bucket, minio.ListObjectsOptions{Prefix: prefix, Recursive: true}) {
		if o.Err != nil {
			return nil, o.Err
		}
		keys = append(keys, o.Key)
	}
	return keys, nil
}

func (s s3Objects) remove(key string) error {
	return s.client.RemoveObject(context.Background(), s.bucket, key, minio.RemoveObjectOptions{})
}

type googleObjects struct{ endpoint, path string }

var googleClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: setupRequests}}

func createGoogle(endpoint, name string) (objects, error) {
	g := googleObjects{endpoint, "/storage/v1/b/" + name + "/o"}
	_, err := g.call(http.MethodPost, "/storage/v1/b", fmt.Sprintf(`{"name":%q}`, name))
	return g, err
}

func (g googleObjects) call(method, path, body string) (string, error) {
	req, err := http.NewRequest(method, g.endpoint+path, strings.NewReader(body))
	if err != nil {
		return "", err
	}
	resp, err := googleClient.Do(req)
	if err != nil {
		return "", err
	}
	content, err := readAll(resp.Body, nil)
	if resp.StatusCode >= http.StatusMultipleChoices {
		return "", fmt.Errorf("%s %s: %s", method, path, resp.Status)
	}
	return content, err
}

func (g googleObjects) put(key, content string) error {
	_, err := g.call(http.MethodPost, "/upload"+g.path+"?uploadType=media&name="+url.QueryEscape(key), content)
	return err
}

func (g googleObjects) get(key string) (string, error) {
	return g.call(http.MethodGet, g.path+"/"+url.PathEscape(key)+"?alt=media", "")
}

func (g googleObjects) keys(prefix string) (keys []string, err error) {
	content, err := g.call(http.MethodGet, g.path+"?maxResults=10000000&prefix="+url.QueryEscape(prefix), "")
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

func (g googleObjects) remove(key string) error {
	_, err := g.call(http.MethodDelete, g.path+"/"+url.PathEscape(key), "")
	return err
}

type azureObjects struct{ client *container.Client }

func createAzure(endpoint, name string) (objects, error) {
	key, err := container.NewSharedKeyCredential(azuriteAccount, azuriteKey)
	if err != nil {
		return nil, err
	}
	c, err := container.NewClientWithSharedKeyCredential(endpoint+"/"+azuriteAccount+"/"+name, key, nil)
	if err == nil {
		_, err = c.Create(context.Background(), nil)
	}
	return azureObjects{c}, err
}

func (a azureObjects) put(key, content string) error {
	_, err := a.client.NewBlockBlobClient(key).UploadBuffer(context.Background(), []byte(content), nil)
	return err
}

func (a azureObjects) get(key string) (string, error) {
	resp, err := a.client.NewBlobClient(key).DownloadStream(context.Background(), nil)
	return readAll(resp.Body, err)
}

func (a azureObjects) keys(prefix string) (keys []string, err error) {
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

func (a azureObjects) remove(key string) error {
	_, err := a.client.NewBlobClient(key).Delete(context.Background(), nil)
	return err
}
