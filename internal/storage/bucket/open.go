package bucket

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
)

// connector finds the credentials, and returns a client that uses them.
type connector func(context.Context) (client, error)

// service describes a cloud.
type service struct {
	open       func(name string, s Settings, t transport) (connector, error)
	parameters []string // the query parameters that an operator may add to a bucket's URL

	maxParts     int  // the maximum number of parts in one upload
	orderedParts bool // the server takes an upload's parts one after the other
	maxDeletes   int  // the maximum number of keys in one delete request

	// Advice for error messages: how to get credentials, and which permissions they need.
	login, permissions string
	endpointVariable   string // the environment variable that overrides the server's URL
}

var services = map[string]service{
	location.S3: {
		open: openS3, parameters: []string{"endpoint", "region", "profile"},
		maxParts: s3MaxParts, maxDeletes: 1000, endpointVariable: "AWS_ENDPOINT_URL",
		login:       "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set AWS_PROFILE (after `aws sso login`, if it needs that), or give the machine a role; keys for a server other than Amazon's also need AWS_ENDPOINT_URL",
		permissions: "s3:ListBucket and s3:GetObject to read, and s3:PutObject and s3:DeleteObject to write",
	},
	location.Google: {
		open: openGoogle, parameters: []string{"endpoint"},
		maxParts: 5 << 40 / partBytes, orderedParts: true, maxDeletes: 1, endpointVariable: "STORAGE_EMULATOR_HOST",
		login:       "run `gcloud auth application-default login`, or set GOOGLE_APPLICATION_CREDENTIALS to the path of a key file, or give the machine a service account",
		permissions: "the role Storage Object Viewer to read, or Storage Object User to write",
	},
	location.Azure: {
		open: openAzure, parameters: []string{"endpoint", "account"},
		maxParts: 50_000, maxDeletes: 1, endpointVariable: "AZURE_STORAGE_SERVICE_ENDPOINT",
		login:       "run `az login`, or set AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, or give the machine an identity",
		permissions: "the role Storage Blob Data Reader to read, or Storage Blob Data Contributor to write",
	},
}

// Open returns the bucket or web server of a location. It sends no request, and the credentials are looked up on
// first use. A process should open each bucket only once, so that one limit on concurrent requests covers all of
// them.
func Open(l location.Location, s Settings) (Bucket, error) {
	if err := checkBucket(l); err != nil {
		return nil, err
	}
	server := newServer(l, s.Store)
	if l.IsWeb() {
		return openWeb(server, s.CheckRedirect), nil
	}
	service := services[l.Scheme]
	connect, err := service.open(l.Bucket, s, transport{server, connections})
	if err != nil {
		return nil, server.report(l.Key, &failure{class: refused, text: err.Error()})
	}
	return &cloud{server: server, service: service, connect: connect, connecting: make(chan struct{}, 1)}, nil
}

// bucketName matches the bucket names that are safe to use unescaped in any part of a URL.
var bucketName = regexp.MustCompile(`^[\w$][\w.-]*$`)

// checkBucket validates a location's scheme and bucket name. Its errors don't quote these values, because they may
// contain a secret.
func checkBucket(l location.Location) error {
	_, isCloud := services[l.Scheme]
	switch {
	case !isCloud && !l.IsWeb():
		return errors.New("the URL of a bucket begins with s3://, gs:// or az://")
	case l.Bucket == "":
		return errors.New("a name is missing after ://")
	case strings.Contains(l.Bucket, "@"):
		return errors.New("remove the credentials from the URL: they come from the environment, see docs/guides/locations.md")
	case isCloud && !bucketName.MatchString(l.Bucket):
		return errors.New("a bucket's name has only letters, digits, dots, hyphens and underscores")
	}
	return nil
}

// ParseSettings splits an operator's URL, such as s3://logs/2026?region=eu-west-1, into a location and settings.
// Its errors never quote a secret from the URL.
func ParseSettings(text string) (location.Location, Settings, error) {
	if !location.IsURL(text) {
		return location.Of(text), Settings{}, nil
	}
	text, query, _ := strings.Cut(text, "?")
	l := location.Of(text)
	if err := checkBucket(l); err != nil {
		return location.Location{}, Settings{}, err
	}
	s, err := parseQuery(query, services[l.Scheme].parameters)
	if err != nil {
		return location.Location{}, Settings{}, fmt.Errorf("%s: %w", l, err)
	}
	return l, s, nil
}

func parseQuery(query string, known []string) (Settings, error) {
	if query != "" && len(known) == 0 {
		return Settings{}, errors.New("a web server has no settings: remove the question mark and what follows")
	}
	q, err := url.ParseQuery(query)
	if err != nil {
		return Settings{}, errors.New("invalid settings: write ?NAME=VALUE&NAME=VALUE")
	}
	for name := range q {
		if !slices.Contains(known, name) {
			return Settings{}, fmt.Errorf("there is no parameter %.12q, only %s", name, strings.Join(known, ", "))
		}
	}
	if q.Has("endpoint") {
		_, err = parseEndpoint(q.Get("endpoint"))
	}
	return Settings{Endpoint: q.Get("endpoint"), Region: q.Get("region"), Profile: q.Get("profile"), Account: q.Get("account")}, err
}

// parseEndpoint parses the base URL of a cloud's server.
func parseEndpoint(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	isWeb := err == nil && location.Of(text).IsWeb() && u.Host != ""
	if !isWeb || strings.ContainsAny(text, "@?") {
		return nil, errors.New("an endpoint is a URL like https://storage.example:9000, with http:// or https:// and without credentials")
	}
	u.Path = strings.TrimSuffix(u.Path, "/")
	return u, nil
}
