package clients

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/smithy-go/logging"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/millrace/millrace/internal/storage/bucket"
)

// credentialRenewalMargin is how early temporary credentials are renewed before they expire.
const credentialRenewalMargin = time.Minute

// openS3 opens a bucket. It finds the credentials, region and endpoint in the same way as the AWS CLI.
func openS3(name string, s bucket.Settings, t limitedTransport) (clientFactory, error) {
	redirected := new(atomic.Pointer[string]) // shared, so that a client with renewed credentials remembers the region
	newClient := func(ctx context.Context, metadataTimeout time.Duration) (providerClient, error) {
		cfg, err := config.LoadDefaultConfig(ctx,
			config.WithSharedConfigProfile(s.Profile),
			config.WithRegion(s.Region),
			config.WithDefaultRegion("us-east-1"),
			config.WithHTTPClient(awshttp.NewBuildableClient().WithTimeout(loginTimeout)),
			config.WithLogger(logging.Nop{}),
			config.WithCredentialsCacheOptions(func(o *aws.CredentialsCacheOptions) { o.ExpiryWindow = credentialRenewalMargin }))
		if err != nil {
			return nil, &requestFailure{class: classBadSetup, message: "the AWS configuration can't be used (" + err.Error() + "): check the profile's name and ~/.aws/config"}
		}
		endpoint, err := s3Endpoint(ctx, s, cfg)
		if err != nil {
			return nil, &requestFailure{class: classBadSetup, message: err.Error()}
		}

		c := &s3Client{
			bucket:           name,
			endpointInRegion: endpoint,
			configuredRegion: cfg.Region,
			redirectedRegion: redirected,
			transport:        withCABundle(t, cfg),
		}
		if hasAWSCredentials(ctx, cfg.Credentials, metadataTimeout) {
			c.credentials = cfg.Credentials
		}
		return c, ctx.Err()
	}
	return newClient, s3utils.CheckValidBucketName(name)
}

// s3Endpoint returns a function that gives the server's URL for a region. The settings take precedence over the
// environment, which takes precedence over the AWS profile. The default is Amazon's own server.
func s3Endpoint(ctx context.Context, s bucket.Settings, cfg aws.Config) (func(region string) *url.URL, error) {
	var configured string
	if ignored, _, _ := config.GetIgnoreConfiguredEndpoints(ctx, cfg.ConfigSources); !ignored { //nolint:errcheck // it only reads fields
		var fromProfile string
		for _, source := range cfg.ConfigSources {
			if profile, ok := source.(config.SharedConfig); ok {
				fromProfile, _, _ = profile.GetServiceBaseEndpoint(ctx, "S3") //nolint:errcheck // as above
			}
		}
		configured = cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), fromProfile, aws.ToString(cfg.BaseEndpoint))
	}

	configured = cmp.Or(s.Endpoint, configured)
	if configured == "" {
		return amazonEndpoint(cfg), nil
	}

	endpoint, err := bucket.ParseEndpoint(configured)
	if err != nil {
		return nil, err
	}
	if endpoint.Path != "" {
		return nil, errors.New("the URL of an S3 endpoint must not include a path: remove what follows its host and port")
	}
	return func(string) *url.URL { return endpoint }, nil
}

// amazonEndpoint is like s3Endpoint, but for Amazon's own servers. It follows AWS_USE_FIPS_ENDPOINT and
// AWS_USE_DUALSTACK_ENDPOINT, or else the profile's settings of the same names.
func amazonEndpoint(cfg aws.Config) func(region string) *url.URL {
	var fips aws.FIPSEndpointState
	var dualStack aws.DualStackEndpointState
	for _, source := range cfg.ConfigSources { // in order of precedence
		switch source := source.(type) {
		case config.EnvConfig:
			fips = cmp.Or(fips, source.UseFIPSEndpoint)
			dualStack = cmp.Or(dualStack, source.UseDualStackEndpoint)
		case config.SharedConfig:
			fips = cmp.Or(fips, source.UseFIPSEndpoint)
			dualStack = cmp.Or(dualStack, source.UseDualStackEndpoint)
		}
	}

	service := "s3"
	if fips == aws.FIPSEndpointStateEnabled {
		service += "-fips"
	}
	if dualStack == aws.DualStackEndpointStateEnabled {
		service += ".dualstack"
	}
	// For a region with another domain, as in China, minio-go replaces the host from its own table.
	return func(region string) *url.URL {
		return &url.URL{Scheme: "https", Host: service + "." + region + ".amazonaws.com"}
	}
}

// withCABundle returns a transport that trusts the certificate authorities in AWS_CA_BUNDLE, or in the ca_bundle
// setting of the AWS profile.
func withCABundle(t limitedTransport, cfg aws.Config) limitedTransport {
	if c, ok := cfg.HTTPClient.(*awshttp.BuildableClient); ok {
		if own := c.GetTransport().TLSClientConfig; own != nil && own.RootCAs != nil {
			t.base = t.base.Clone()
			t.base.TLSClientConfig = &tls.Config{RootCAs: own.RootCAs}
		}
	}
	return t
}

// hasAWSCredentials reports whether AWS credentials are available: either they are configured, or the machine has an
// EC2 instance role.
func hasAWSCredentials(ctx context.Context, provider aws.CredentialsProvider, metadataTimeout time.Duration) bool {
	if !aws.IsCredentialsProvider(provider, (*ec2rolecreds.Provider)(nil)) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	_, err := provider.Retrieve(ctx)
	return err == nil
}

// classifyAWSLoginError interprets an error that occurred while fetching AWS credentials.
func classifyAWSLoginError(err error) error {
	// Hide this error's text, because it quotes the output of the credential process, which may contain a secret.
	if strings.Contains(err.Error(), "parse failed of process output") {
		return &requestFailure{class: classBadCredentials, message: "the output of credential_process is not valid JSON"}
	}
	if _, outage := errors.AsType[*retry.MaxAttemptsError](err); outage || errors.Is(err, context.DeadlineExceeded) {
		return &requestFailure{class: classUnreachable, message: err.Error()}
	}
	return &requestFailure{class: classBadCredentials, message: err.Error()}
}
