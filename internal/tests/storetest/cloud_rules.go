package storetest

import (
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"maps"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
)

// The emulators forgive some things that real services don't. This file contains those services' rules, which every
// Proxy enforces.

// newestAzureVersion is the newest service version that is known to have reached all storage accounts.
const newestAzureVersion = "2026-06-06"

// checkCloudRules returns the error with which a strict service refuses a request, or the zero Fault.
func checkCloudRules(r *Request) Fault {
	// Only Millrace's S3 library is checked, because the other engines in the tests don't meet these rules.
	isS3Put := r.HTTP.Method == http.MethodPut && strings.Contains(r.HTTP.UserAgent(), "minio-go")
	switch {
	case r.HTTP.Header.Get("X-Ms-Version") > newestAzureVersion:
		return Fault{HTTPStatus: http.StatusBadRequest, ErrorCode: "InvalidHeaderValue"}
	case isS3Put && r.HTTP.ContentLength < 0: // as in Ceph
		return Fault{HTTPStatus: http.StatusLengthRequired, ErrorCode: "MissingContentLength"}
	case isS3Put && r.Op != OpCopy && r.Key != "" && r.HTTP.Header.Get("Content-Md5") == "": // as in a bucket with Object Lock
		return Fault{HTTPStatus: http.StatusBadRequest, ErrorCode: "InvalidRequest"}
	}
	return Fault{}
}

// lastingDirectories imitates an Azure account with a hierarchical namespace, which Azurite lacks. In such an account,
// writing an object creates its parent directories, which remain until they are deleted themselves.
type lastingDirectories struct {
	client bucketClient

	mu    sync.Mutex
	names map[string]bool // without a final slash
}

// roundTrip handles a request. It calls forward if the emulator is needed.
func (d *lastingDirectories) roundTrip(r *Request, forward func() (*http.Response, error)) (*http.Response, error) {
	if r.Op == OpDelete && slices.Contains(d.list(), r.Key) {
		return d.remove(r.Key)
	}

	resp, err := forward()
	switch {
	case err != nil || resp.StatusCode >= http.StatusMultipleChoices:
	case r.Op == OpWrite || r.Op == OpCopy:
		d.addParents(r.Key)
	case r.Op == OpList:
		err = d.addToListing(r, resp)
	}
	return resp, err
}

func (d *lastingDirectories) list() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Sorted(maps.Keys(d.names))
}

func (d *lastingDirectories) addParents(key string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for dir := path.Dir(key); dir != "." && dir != "/"; dir = path.Dir(dir) {
		d.names[dir] = true
	}
}

// remove responds to a request to delete a directory, which succeeds only if the directory is empty.
func (d *lastingDirectories) remove(dir string) (*http.Response, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	keys, err := d.client.listKeys(dir + "/")
	if err != nil {
		return nil, err
	}

	isEmpty := len(keys) == 0
	for name := range d.names {
		isEmpty = isEmpty && path.Dir(name) != dir
	}
	if !isEmpty {
		header := http.Header{"X-Ms-Error-Code": {"DirectoryIsNotEmpty"}}
		return &http.Response{StatusCode: http.StatusConflict, Header: header, Body: http.NoBody}, nil
	}
	delete(d.names, dir)
	return &http.Response{StatusCode: http.StatusAccepted, Header: http.Header{}, Body: http.NoBody}, nil
}

// addToListing adds the directories to the first page of a listing. They appear as prefixes if the listing has a
// delimiter, and otherwise as empty objects with a mark in their metadata.
func (d *lastingDirectories) addToListing(r *Request, resp *http.Response) error {
	query := r.HTTP.URL.Query()
	if query.Get("marker") != "" {
		return nil
	}
	page, err := readAndClose(resp.Body, nil)
	if err != nil {
		return err
	}

	var entries strings.Builder
	for _, dir := range d.list() {
		var name bytes.Buffer
		xml.Escape(&name, []byte(dir))
		asPrefix := fmt.Sprintf("<BlobPrefix><Name>%s/</Name></BlobPrefix>", &name)
		switch rest, isListed := strings.CutPrefix(dir, r.Key); {
		case !isListed:
		case query.Get("delimiter") == "":
			fmt.Fprintf(&entries, "<Blob><Name>%s</Name><Metadata><hdi_isfolder>true</hdi_isfolder></Metadata></Blob>", &name)
		case !strings.Contains(rest, "/") && !strings.Contains(page, asPrefix):
			entries.WriteString(asPrefix)
		}
	}

	page = strings.Replace(page, "<Blobs/>", "<Blobs></Blobs>", 1)
	resp.Body = io.NopCloser(strings.NewReader(strings.Replace(page, "</Blobs>", entries.String()+"</Blobs>", 1)))
	resp.Header.Del("Content-Length")
	return nil
}
