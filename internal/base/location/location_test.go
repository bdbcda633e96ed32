package location

import (
	"strings"
	"testing"
)

func TestParse_SplitsPathsAndURLs(t *testing.T) {
	for _, c := range []struct{ path, key, dir, base, ext string }{
		{"/a/b.csv", "/a/b.csv", "/a", "b.csv", ".csv"},
		{"./s3://b", "./s3://b", "s3:", "b", ""},
		{"s3://my.bucket", "", "s3://my.bucket", "my.bucket", ""},
		{"s3://b/x.csv", "x.csv", "s3://b", "x.csv", ".csv"},
		{"gs://b/a//c d+%20?#.gz", "a//c d+%20?#.gz", "gs://b/a/", "c d+%20?#.gz", ".gz"},
		{"https://h:1/a/x.csv?at=b/c.d", "a/x.csv?at=b/c.d", "https://h:1/a", "x.csv", ".csv"},
	} {
		got := [...]string{Parse(c.path).String(), Parse(c.path).Key, Dir(c.path), Base(c.path), Ext(c.path)}
		if want := [...]string{c.path, c.key, c.dir, c.base, c.ext}; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	if got := Join(Clean("az://c/a//"), "", "b", "c"); got != "az://c/a/b/c" {
		t.Errorf("Join = %q", got)
	}
}

func TestCheck(t *testing.T) {
	for path, want := range map[string]string{
		"../a":                                  "",
		"s3://b/a..b/.hidden/%2e%2e/me@x/?.csv": "",
		"https://[::1]:8/me@x/a.csv?download=1": "",
		"s3a://b/k":                             "write s3://",
		"S3://b/k":                              "lower case",
		"hdfs://b/k":                            "not supported",
		"jdbc:postgresql://h/d?password=SECRET": "postgres://user@",
		"jdbc:sqlserver://h;password=SECRET":    "not supported",
		"at:12:00/a":                            "",
		"file:///k":                             "without file://",
		"s3:///k":                               "missing",
		"s3://b*/k":                             "only letters",
		"s3://b/k?endpoint=http://x":            "AWS_ENDPOINT_URL",
		"s3://b/k?s3_secret_access_key=SECRET":  "environment",
		"s3://id:SECRET/SECRET@b/k":             "credentials",
		"az://c/k?sv=1&sig=SECRET":              "credentials",
		"https://me:SECRET@h/k":                 "credentials",
		"https://h/k?X-Amz-Signature=SECRET":    "credentials",
		"s3://b/a/../k":                         "`..`",
		`az://b/a\..\k`:                         "`..`",
		"https://h/a/%2E%252e%2fk":              "`..`",
		"https://h/a/..;/k":                     "`..`",
	} {
		err := Check(path)
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("Check(%q) = %v, want %q", path, err, want)
		}
		if strings.Contains(Redacted(path), "SECRET") {
			t.Errorf("Redacted(%q) = %q", path, Redacted(path))
		}
	}
}
