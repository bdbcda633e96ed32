package clients

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"io"
	"io/fs"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func writeFile(t *testing.T, path, content string) string {
	must.OK(t, os.MkdirAll(filepath.Dir(path), 0o700))
	must.OK(t, os.WriteFile(path, []byte(content), 0o700))
	return path
}

func tempFile(t *testing.T, content string) string {
	return writeFile(t, filepath.Join(t.TempDir(), "file"), content)
}

func serveTLS(t *testing.T, handle http.HandlerFunc) *httptest.Server {
	longtest.Skip(t)
	isolateEnvironment(t)
	s := httptest.NewUnstartedServer(handle)
	s.Config.ErrorLog = log.New(io.Discard, "", 0)
	s.StartTLS()
	t.Cleanup(s.Close)
	return s
}

// serveAllHosts routes the https requests of every bucket in the test to the given handler, whatever their host
// is.
func serveAllHosts(t *testing.T, handle http.HandlerFunc) {
	s, old := serveTLS(t, handle), sharedHTTPTransport
	t.Cleanup(func() { sharedHTTPTransport = old })
	sharedHTTPTransport = &http.Transport{
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			return net.Dial("tcp", s.Listener.Addr().String())
		},
	}
}

// echoCredentials is a handler that reveals which credentials a request used. It returns them as the object's content:
// either the token, or the AWS key and region.
func echoCredentials(w http.ResponseWriter, r *http.Request) {
	who := regexp.MustCompile(`.*Credential=(\w+)/\d+/([\w-]+).*`).ReplaceAllString(r.Header.Get("Authorization"), "$1 in $2")
	if strings.HasPrefix(who, "expired") {
		s3Error(w, 400, "ExpiredToken")
	} else {
		serveObject(w, r, who)
	}
}

func wantResponses(t *testing.T, b bucket.Bucket, answers ...string) {
	t.Helper()
	for _, want := range answers {
		wantContent(t, b, bucket.Object{Key: "a"}, 0, -1, want)
	}
}

func TestBucketAddress_DerivedFromSettings(t *testing.T) {
	serveAllHosts(t, func(w http.ResponseWriter, r *http.Request) { serveObject(w, r, r.Host+r.URL.Path) })
	t.Setenv("AZURE_STORAGE_SAS_TOKEN", "sig=1")
	for url, want := range map[string]string{
		"s3://logs?region=eu-west-1":             "logs.s3.eu-west-1.amazonaws.com/a",
		"s3://logs?region=ap-southeast-6":        "logs.s3.ap-southeast-6.amazonaws.com/a",
		"s3://with.dots":                         "s3.us-east-1.amazonaws.com/with.dots/a",
		"s3://logs?endpoint=https://own.example": "own.example/logs/a",
		"az://logs?account=firm":                 "firm.blob.core.windows.net/logs/a",
	} {
		wantResponses(t, open(t, url), want)
	}
}

func TestBucketAddress_FollowsFIPSAndDualStackSettings(t *testing.T) {
	serveAllHosts(t, func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.Host, "moved.") && !strings.Contains(r.Host, "us-west-2") {
			w.Header().Set("X-Amz-Bucket-Region", "us-west-2")
			s3Error(w, 301, "PermanentRedirect")
		} else {
			serveObject(w, r, r.Host)
		}
	})
	t.Setenv("AWS_CONFIG_FILE", tempFile(t, "[profile both]\nuse_fips_endpoint = true\nuse_dualstack_endpoint = true\n"))
	for _, c := range []struct{ fips, dualStack, url, want string }{
		{"true", "", "s3://logs?region=us-gov-west-1", "logs.s3-fips.us-gov-west-1.amazonaws.com"},
		{"true", "", "s3://moved", "moved.s3-fips.us-west-2.amazonaws.com"},
		{"", "true", "s3://logs?region=eu-west-1", "logs.s3.dualstack.eu-west-1.amazonaws.com"},
		{"", "true", "s3://logs?region=cn-north-1", "logs.s3.dualstack.cn-north-1.amazonaws.com.cn"},
		{"", "", "s3://logs?profile=both", "logs.s3-fips.dualstack.us-east-1.amazonaws.com"},
		{"false", "", "s3://logs?profile=both", "logs.s3.dualstack.us-east-1.amazonaws.com"},
		{"true", "true", "s3://logs?endpoint=https://own.example", "own.example"},
	} {
		t.Setenv("AWS_USE_FIPS_ENDPOINT", c.fips)
		t.Setenv("AWS_USE_DUALSTACK_ENDPOINT", c.dualStack)
		wantResponses(t, open(t, c.url), c.want)
	}
}

func TestAzureAccount_IsTheOneThatRequestsReach(t *testing.T) {
	isolateEnvironment(t)
	t.Setenv("AZURE_STORAGE_ACCOUNT", "variable")
	const withKey = "AccountName=string;AccountKey=a2V5"
	for _, c := range []struct{ connection, query, want string }{
		{"", "", "variable"},
		{"", "?account=root", "root"},
		{"", "?endpoint=https://own.example", "variable"},
		{"", "?endpoint=https://host-secondary.blob.core.windows.net", "host"},
		{withKey, "", "string"},
		{withKey, "?account=root", "root"},
		{"BlobEndpoint=https://host.blob.core.windows.net;SharedAccessSignature=sig=1", "", "host"},
	} {
		t.Setenv("AZURE_STORAGE_CONNECTION_STRING", c.connection)
		if got := open(t, "az://logs"+c.query).AzureAccount(); got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestCredentials_LoadsAWSProfiles(t *testing.T) {
	serveAllHosts(t, echoCredentials)
	// Each run of this script issues a new key, which is about to expire.
	process := tempFile(t, `printf x >>"$0.runs"; printf '{"Version": 1, "AccessKeyId": "%s", "SecretAccessKey": "s", "Expiration": "`+
		time.Now().UTC().Add(credentialRenewalMargin/2).Format(time.RFC3339)+`"}' $(cat "$0.runs")`)
	t.Setenv("AWS_ENDPOINT_URL_STS", serve(t, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>assumed</AccessKeyId><SecretAccessKey>s</SecretAccessKey>
			<SessionToken>t</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>`)
	}))
	t.Setenv("AWS_CONFIG_FILE", tempFile(t, `
[profile plain]
aws_access_key_id = plain
aws_secret_access_key = s
region = eu-west-3
[profile role]
role_arn = arn:aws:iam::123456789012:role/reader
source_profile = plain
[profile process]
credential_process = sh `+process+`
[profile broken]
credential_process = echo `+secret+`
[profile sso]
sso_start_url = https://never-logged-in.example
sso_region = us-east-1
sso_account_id = 1
sso_role_name = reader
`))
	t.Setenv("AWS_PROFILE", "plain")
	wantResponses(t, open(t, "s3://logs"), "plain in eu-west-3")
	t.Setenv("AWS_ACCESS_KEY_ID", "environment")
	t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
	wantResponses(t, open(t, "s3://logs?region=eu-west-1"), "environment in eu-west-1")
	wantResponses(t, open(t, "s3://logs?profile=role"), "assumed in us-east-1")
	wantResponses(t, open(t, "s3://logs?profile=process"), "x in us-east-1", "xx in us-east-1")
	for profile, kind := range map[string]error{"broken": fs.ErrPermission, "sso": fs.ErrPermission, "absent": bucket.ErrSetup} {
		_, err := open(t, "s3://logs?profile="+profile).Stat(t.Context(), "a")
		wantError(t, err, kind)
	}
}

func TestCredentials_RereadsRenewedFile(t *testing.T) {
	serveAllHosts(t, echoCredentials)
	const profile = "[default]\naws_secret_access_key = s\naws_access_key_id = "
	path := tempFile(t, profile+"expired")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", path)
	b := open(t, "s3://logs")
	_, err := b.Stat(t.Context(), "a")
	wantError(t, err, fs.ErrPermission, "ExpiredToken")
	writeFile(t, path, profile+"renewed")
	wantResponses(t, b, "renewed in us-east-1")
}

// fakeEC2Metadata points the AWS SDK at a metadata service on loopback, which offers the key "machine". The service
// responds to a request only after the function before has returned.
func fakeEC2Metadata(t *testing.T, before func(*http.Request)) {
	t.Setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", serve(t, func(w http.ResponseWriter, r *http.Request) {
		before(r)
		w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "300")
		if strings.HasSuffix(r.URL.Path, "/role") {
			fmt.Fprint(w, `{"Code": "Success", "AccessKeyId": "machine", "SecretAccessKey": "s", "Expiration": "2100-01-01T00:00:00Z"}`)
		} else {
			fmt.Fprint(w, "role")
		}
	}))
	t.Setenv("AWS_EC2_METADATA_DISABLED", "false")
}

// With a hop limit of 1, the response to the request for a session token never reaches a container. The SDK then
// takes seconds to fall back to the older protocol.
func TestCredentials_FindsEC2RoleInContainer(t *testing.T) {
	serveAllHosts(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") == "" {
			s3Error(w, 403, "AccessDenied")
		} else {
			echoCredentials(w, r)
		}
	})
	fakeEC2Metadata(t, func(r *http.Request) {
		if r.Method == http.MethodPut {
			<-r.Context().Done()
		}
	})
	wantResponses(t, open(t, "s3://logs"), "machine in us-east-1")
}

func TestCredentials_EC2InstanceRoleIsOptional(t *testing.T) {
	var private atomic.Bool
	serveAllHosts(t, func(w http.ResponseWriter, r *http.Request) {
		if private.Load() && r.Header.Get("Authorization") == "" {
			s3Error(w, 403, "AccessDenied")
		} else {
			echoCredentials(w, r)
		}
	})
	awake := make(chan struct{})
	fakeEC2Metadata(t, func(*http.Request) { <-awake })
	b := open(t, "s3://logs")
	wantResponses(t, b, "")
	close(awake)
	private.Store(true)
	wantResponses(t, b, "machine in us-east-1")
}

func TestCredentials_LongLookupHasCooldown(t *testing.T) {
	isolateEnvironment(t)
	synctest.Test(t, func(t *testing.T) {
		var timeouts []time.Duration
		b := open(t, "s3://logs").(*cloudBucket)
		b.newClient = func(_ context.Context, timeout time.Duration) (providerClient, error) {
			timeouts = append(timeouts, timeout)
			return &s3Client{}, nil
		}
		for _, pause := range []time.Duration{0, 0, longMetadataCooldown} {
			time.Sleep(pause)
			err := b.runWithRetries(t.Context(), "a", func(providerClient) error { return classifyResponse(403, "", "") })
			wantError(t, err, fs.ErrPermission, "no credentials were found")
		}
		if got := fmt.Sprint(timeouts); got != "[1s 10s 1s 10s]" {
			t.Errorf("the lookups had the timeouts %s", got)
		}
	})
}

func TestCredentials_RenewsGoogleTokens(t *testing.T) {
	serveAllHosts(t, echoCredentials)
	var issued atomic.Int64
	tokens := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		if n := issued.Add(1); n <= 2 {
			fmt.Fprintf(w, `{"access_token": "%d", "expires_in": 1}`, n)
		} else {
			w.WriteHeader(http.StatusBadRequest)
			fmt.Fprint(w, `{"error": "invalid_grant"}`)
		}
	})
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", tempFile(t, fmt.Sprintf(`{"type": "authorized_user", "refresh_token": %q, "token_uri": %q}`, secret, tokens)))
	wantResponses(t, open(t, "gs://logs"), "Bearer 1", "Bearer 2")
	_, err := open(t, "gs://logs").Stat(t.Context(), "a")
	wantError(t, err, fs.ErrPermission, "invalid_grant", "gcloud auth")
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", tempFile(t, secret))
	_, err = open(t, "gs://logs").Stat(t.Context(), "a")
	wantError(t, err, fs.ErrPermission, "no valid key file")
}

func TestCredentials_AzureLoginIsOptional(t *testing.T) {
	serveAllHosts(t, echoCredentials)
	programs := t.TempDir()
	t.Setenv("PATH", programs)
	t.Setenv("AZURE_TOKEN_CREDENTIALS", "AzureCLICredential")
	t.Setenv("AZURE_STORAGE_ACCOUNT", "other")
	t.Setenv("AZURE_STORAGE_KEY", "b3RoZXI=")
	wantResponses(t, open(t, "az://logs?account=firm"), "")
	writeFile(t, filepath.Join(programs, "az"), "#!/bin/sh\n"+`echo '{"accessToken": "user", "expires_on": 4000000000}'`)
	wantResponses(t, open(t, "az://logs?account=firm"), "Bearer user")
}

func TestTLS_RequiresTrustedCertificate(t *testing.T) {
	s := serveTLS(t, serveDigits)
	t.Setenv("AZURE_STORAGE_SAS_TOKEN", "sig="+secret)
	for _, prefix := range []string{"", "s3://logs?endpoint=", "az://logs?account=a&endpoint="} {
		_, err := open(t, prefix+s.URL).Stat(t.Context(), "a")
		wantError(t, err, bucket.ErrSetup, "SSL_CERT_FILE")
		_, err = open(t, prefix+strings.Replace(serve(t, serveDigits), "http", "https", 1)).Stat(t.Context(), "a")
		wantError(t, err, bucket.ErrSetup, "doesn't use TLS")
	}
	t.Setenv("AWS_CA_BUNDLE", tempFile(t, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}))))
	for _, profile := range []string{"[default]\n", "[default]\nservices = own\n[services own]\ns3 =\n  "} {
		t.Setenv("AWS_CONFIG_FILE", tempFile(t, profile+"endpoint_url = "+s.URL))
		wantResponses(t, open(t, "s3://logs"), "0123456789")
	}
}
