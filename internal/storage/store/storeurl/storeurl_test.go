package storeurl

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

func TestMain(m *testing.M) {
	if job := os.Getenv(childJob); job != "" {
		os.Exit(runChild(job))
	}
	code := m.Run()
	stopServers()
	os.Exit(code)
}

// eachStore runs a test with a store of each kind.
func eachStore(t *testing.T, test func(t *testing.T, location string)) {
	t.Run("folder", func(t *testing.T) { test(t, filepath.Join(t.TempDir(), "store")) })
	for _, scheme := range storetest.Schemes {
		t.Run(scheme, func(t *testing.T) { test(t, bucketURL(t, scheme)) })
	}
}

func mustOpen(t testing.TB, location string) store.Store {
	t.Helper()
	s, err := Open(context.Background(), location)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

func TestStore_PassesConformanceSuite(t *testing.T) {
	eachStore(t, func(t *testing.T, location string) { storetest.RunSuite(t, mustOpen(t, location), 8<<20+12345) })
}

func TestOpen_RejectsInvalidLocations(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "user")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "hunter2")
	for location, want := range map[string]string{
		"":                                    "no name",
		"/nowhere/at/all":                     "no such file",
		"s4://bucket":                         "s3://, gs:// or az://",
		"s3://":                               "name is missing",
		"s3://bucket/a//b":                    "slashes",
		"s3://user:hunter2@bucket":            "remove the credentials",
		"s3://user:hunter2@%zz":               "remove the credentials",
		"s3://bucket?sig=hunter2":             `no parameter "sig", only endpoint, region, profile`,
		"s3://bucket?endpoint=localhost:9000": "an endpoint is a URL",
		"az://bucket":                         "AZURE_STORAGE_ACCOUNT",
	} {
		_, err := Open(t.Context(), location)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v, want %q and no secret", location, err, want)
		}
	}
}

// A missing bucket is an error, not an empty store.
func TestOpen_FailsForMissingBucket(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		t.Run(scheme, func(t *testing.T) {
			location := strings.Replace(bucketURL(t, scheme), "://bucket", "://nobucket", 1)
			_, err := Open(t.Context(), location)
			if err == nil {
				t.Error("a missing bucket was opened")
			}
			t.Log(err)
		})
	}
}

// Workers compress their outputs for a bucket, and not for a folder.
func TestCrossesNetwork_TrueOnlyForBuckets(t *testing.T) {
	folder, err := Open(t.Context(), t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer folder.Close()
	for s, want := range map[store.Store]bool{folder: false, bucketStore{}: true} {
		if store.CrossesNetwork(s) != want || store.CrossesNetwork(store.WithPrefix(s, "a")) != want {
			t.Errorf("%T: want %v", s, want)
		}
	}
}
