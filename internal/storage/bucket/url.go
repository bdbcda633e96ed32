package bucket

import (
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
)

// urlParametersByScheme lists, for each cloud, the query parameters that an operator may add to a bucket's URL.
var urlParametersByScheme = map[string][]string{
	location.S3:     {"endpoint", "region", "profile"},
	location.Google: {"endpoint"},
	location.Azure:  {"endpoint", "account"},
}

// bucketNamePattern matches the bucket names that are safe to use unescaped in any part of a URL.
var bucketNamePattern = regexp.MustCompile(`^[\w$][\w.-]*$`)

// validateLocation validates a location's scheme and bucket name. Its errors don't quote these values, because they may
// contain a secret.
func validateLocation(l location.Location) error {
	_, isCloud := urlParametersByScheme[l.Scheme]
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
	s, err := parseSettingsQuery(query, urlParametersByScheme[l.Scheme])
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
		_, err = ParseEndpoint(q.Get("endpoint"))
	}
	return Settings{Endpoint: q.Get("endpoint"), Region: q.Get("region"), Profile: q.Get("profile"), Account: q.Get("account")}, err
}

// ParseEndpoint parses the base URL of a cloud's server.
func ParseEndpoint(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	isWeb := err == nil && location.Parse(text).IsWeb() && u.Host != ""
	if !isWeb || strings.ContainsAny(text, "@?") {
		return nil, errors.New("an endpoint is a URL like https://storage.example:9000, with http:// or https:// and without credentials")
	}
	u.Path = strings.TrimSuffix(u.Path, "/")
	return u, nil
}
