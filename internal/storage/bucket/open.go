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

// clientFactory finds the credentials, and returns a client that uses them.
type clientFactory func(context.Context) (providerClient, error)

// cloudProvider describes a cloud's limits and conventions, and how to create its client.
type cloudProvider struct {
	open          func(name string, s Settings, t limitedTransport) (clientFactory, error)
	urlParameters []string // the query parameters that an operator may add to a bucket's URL

	maxUploadParts       int  // the maximum number of parts in one upload
	needsSequentialParts bool // the server accepts an upload's parts only in order
	maxKeysPerDelete     int  // the maximum number of keys in one delete request

	// Advice for error messages: how to get credentials, and which permissions they need.
	loginAdvice, permissionsAdvice string
	endpointEnvVar                 string // the environment variable that overrides the server's URL
}

var providersByScheme = map[string]cloudProvider{
	location.S3: {
		open:              openS3,
		urlParameters:     []string{"endpoint", "region", "profile"},
		maxUploadParts:    s3MaxParts,
		maxKeysPerDelete:  1000,
		endpointEnvVar:    "AWS_ENDPOINT_URL",
		loginAdvice:       "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set AWS_PROFILE (after `aws sso login`, if it needs that), or give the machine a role; keys for a server other than Amazon's also need AWS_ENDPOINT_URL",
		permissionsAdvice: "s3:ListBucket and s3:GetObject to read, and s3:PutObject and s3:DeleteObject to write",
	},
	location.Google: {
		open:                 openGoogle,
		urlParameters:        []string{"endpoint"},
		maxUploadParts:       5 << 40 / uploadPartBytes, // an object may have 5 TiB
		needsSequentialParts: true,
		maxKeysPerDelete:     1,
		endpointEnvVar:       "STORAGE_EMULATOR_HOST",
		loginAdvice:          "run `gcloud auth application-default login`, or set GOOGLE_APPLICATION_CREDENTIALS to the path of a key file, or give the machine a service account",
		permissionsAdvice:    "the role Storage Object Viewer to read, or Storage Object User to write",
	},
	location.Azure: {
		open:              openAzure,
		urlParameters:     []string{"endpoint", "account"},
		maxUploadParts:    50_000,
		maxKeysPerDelete:  1,
		endpointEnvVar:    "AZURE_STORAGE_SERVICE_ENDPOINT",
		loginAdvice:       "run `az login`, or set AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, or give the machine an identity",
		permissionsAdvice: "the role Storage Blob Data Reader to read, or Storage Blob Data Contributor to write",
	},
}

// Open returns the bucket or web server of a location. It sends no request, and the credentials are looked up on
// first use. A process should open each bucket only once, so that one limit on concurrent requests covers all of
// them.
func Open(l location.Location, s Settings) (Bucket, error) {
	if err := validateLocation(l); err != nil {
		return nil, err
	}
	server := newServerState(l, s.IsClusterStore)
	if l.IsWeb() {
		return openWebBucket(server, s.CheckRedirect), nil
	}

	provider := providersByScheme[l.Scheme]
	newClient, err := provider.open(l.Bucket, s, limitedTransport{server, sharedHTTPTransport})
	if err != nil {
		return nil, server.toPublicError(l.Key, &requestFailure{class: classRefused, message: err.Error()})
	}
	return &cloudBucket{serverState: server, provider: provider, newClient: newClient, clientLock: make(chan struct{}, 1)}, nil
}

// bucketNamePattern matches the bucket names that are safe to use unescaped in any part of a URL.
var bucketNamePattern = regexp.MustCompile(`^[\w$][\w.-]*$`)

// validateLocation validates a location's scheme and bucket name. Its errors don't quote these values, because they may
// contain a secret.
func validateLocation(l location.Location) error {
	_, isCloud := providersByScheme[l.Scheme]
	switch {
	case !isCloud && !l.IsWeb():
		return errors.New("the URL of a bucket begins with s3://, gs:// or az://")
	case l.Bucket == "":
		return errors.New("a name is missing after ://")
	case strings.Contains(l.Bucket, "@"):
		return errors.New("remove the credentials from the URL: they come from the environment, see docs/guides/locations.md")
	case isCloud && !bucketNamePattern.MatchString(l.Bucket):
		return errors.New("a bucket's name has only letters, digits, dots, hyphens and underscores")
	}
	return nil
}

// ParseSettings splits an operator's URL, such as s3://logs/2026?region=eu-west-1, into a location and settings.
// Its errors never quote a secret from the URL.
func ParseSettings(text string) (location.Location, Settings, error) {
	if !location.IsURL(text) {
		return location.Parse(text), Settings{}, nil
	}

	text, query, _ := strings.Cut(text, "?")
	l := location.Parse(text)
	if err := validateLocation(l); err != nil {
		return location.Location{}, Settings{}, err
	}
	s, err := parseSettingsQuery(query, providersByScheme[l.Scheme].urlParameters)
	if err != nil {
		return location.Location{}, Settings{}, fmt.Errorf("%s: %w", l, err)
	}
	return l, s, nil
}

// parseSettingsQuery parses a URL's query, which may contain only the known parameters.
func parseSettingsQuery(query string, known []string) (Settings, error) {
	if query != "" && len(known) == 0 {
		return Settings{}, errors.New("this http:// or https:// URL can't have query parameters: remove the question mark and what follows")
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
	isWeb := err == nil && location.Parse(text).IsWeb() && u.Host != ""
	if !isWeb || strings.ContainsAny(text, "@?") {
		return nil, errors.New("an endpoint is a URL like https://storage.example:9000, with http:// or https:// and without credentials")
	}
	u.Path = strings.TrimSuffix(u.Path, "/")
	return u, nil
}
