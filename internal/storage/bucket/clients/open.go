package clients

import (
	"context"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// clientFactory finds the credentials, and returns a client that uses them. If none are configured, it waits at most
// metadataTimeout for the machine's metadata service. Azure's SDK has its own limit.
type clientFactory func(ctx context.Context, metadataTimeout time.Duration) (providerClient, error)

// cloudProvider describes a cloud's limits and conventions, and how to create its client.
type cloudProvider struct {
	open func(name string, s bucket.Settings, t limitedTransport) (clientFactory, error)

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
		maxUploadParts:    s3MaxParts,
		maxKeysPerDelete:  1000,
		endpointEnvVar:    "AWS_ENDPOINT_URL",
		loginAdvice:       "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set AWS_PROFILE (after `aws sso login`, if it needs that), or give the machine a role; keys for a server other than Amazon's also need AWS_ENDPOINT_URL",
		permissionsAdvice: "s3:ListBucket and s3:GetObject to read, and s3:PutObject and s3:DeleteObject to write",
	},
	location.Google: {
		open:                 openGoogle,
		maxUploadParts:       5 << 40 / uploadPartBytes, // an object may have 5 TiB
		needsSequentialParts: true,
		maxKeysPerDelete:     1,
		endpointEnvVar:       "STORAGE_EMULATOR_HOST",
		loginAdvice:          "run `gcloud auth application-default login`, or set GOOGLE_APPLICATION_CREDENTIALS to the path of a key file, or give the machine a service account",
		permissionsAdvice:    "the role Storage Object Viewer to read, or Storage Object User to write",
	},
	location.Azure: {
		open:              openAzure,
		maxUploadParts:    50_000,
		maxKeysPerDelete:  1,
		endpointEnvVar:    "AZURE_STORAGE_SERVICE_ENDPOINT",
		loginAdvice:       "run `az login`, or set AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, or give the machine an identity",
		permissionsAdvice: "the role Storage Blob Data Reader to read, or Storage Blob Data Contributor to write",
	},
}

// Open implements bucket.Driver.
func (driver) Open(l location.Location, s bucket.Settings) (bucket.Bucket, error) {
	server := newServerState(l, s.IsClusterStore)
	if l.IsWeb() {
		return openWebBucket(server, s.CheckRedirect), nil
	}

	provider := providersByScheme[l.Scheme]
	newClient, err := provider.open(l.Bucket, s, limitedTransport{server, sharedHTTPTransport})
	if err != nil {
		return nil, server.toPublicError(l.Key, &requestFailure{class: classRefused, message: err.Error()})
	}

	b := &cloudBucket{serverState: server, provider: provider, newClient: newClient, clientLock: make(chan struct{}, 1)}
	if l.Scheme == location.Azure {
		b.azureAccount = findAzureAccount(s)
	}
	return b, nil
}
