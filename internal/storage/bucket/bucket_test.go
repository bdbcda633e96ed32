package bucket

import (
	"errors"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/drivers"
)

func TestParseSettings(t *testing.T) {
	l, s, err := ParseSettings("s3://logs/a b+%41?region=r&profile=p&endpoint=http://h:1")
	if got := strings.Join([]string{l.Bucket, l.Key, s.Region, s.Profile, s.Endpoint}, "|"); err != nil || got != "logs|a b+%41|r|p|http://h:1" {
		t.Errorf("got %s, %v", got, err)
	}
	for _, url := range []string{
		"ftp://a", "s3://", "s3://..", "gs://a?region=r", "s3://a:hunter2@b", "s3://a:hunter2/x@b", "az://a?sig=hunter2",
		"s3://a?endpoint=http://a:hunter2@b", "az://a?endpoint=https://b?sig=hunter2", "https://a/b?hunter2", "s3://a?region=%hunter2",
	} {
		if _, _, err := ParseSettings(url); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v, want an error without the secret", url, err)
		}
	}
}

// This package's tests don't link the driver.
func TestOpen_WithoutDriverNamesImport(t *testing.T) {
	missing := drivers.MissingError{Driver: drivers.Buckets}
	for _, url := range []string{"s3://a/b", "gs://a", "az://a", "https://a/b"} {
		_, err := Open(location.Parse(url), Settings{})
		if !errors.Is(err, missing) || !strings.Contains(err.Error(), drivers.Buckets.ImportPath()) {
			t.Errorf("%s: got %v, want an error with the import path", url, err)
		}
	}
	if _, err := Open(location.Parse("ftp://a"), Settings{}); err == nil || errors.Is(err, missing) {
		t.Errorf("got %v for a URL that no driver could open, want an error about the URL", err)
	}
	CloseIdleConnections()
}
