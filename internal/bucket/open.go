package bucket

import (
	"errors"

	"github.com/millrace/millrace/internal/location"
)

// Open returns the bucket or web server of a location. It sends no request, and looks for credentials at the
// first one.
func Open(l location.Location, s Settings) (Bucket, error) { return nil, errors.ErrUnsupported }

// ParseSettings splits an operator's URL, such as s3://logs/2026?region=eu-west-1. Its errors hold no secret.
func ParseSettings(url string) (location.Location, Settings, error) {
	return location.Of(url), Settings{}, nil
}
