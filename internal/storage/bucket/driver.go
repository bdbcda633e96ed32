package bucket

import (
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/drivers"
)

// Driver is the part of this package that needs the clouds' libraries. Each method implements the function of the same
// name.
type Driver interface {
	// Open receives only locations that have been validated.
	Open(location.Location, Settings) (Bucket, error)
	CloseIdleConnections()
}

// driver is nil unless the program links package clients.
var driver Driver

// Register installs the driver. Package clients calls it from an init function.
func Register(d Driver) { driver = d }

// Open returns the bucket or web server of a location. It sends no request, and the credentials are looked up on
// first use. A process should open each bucket only once, so that one limit on concurrent requests covers all of
// them.
func Open(l location.Location, s Settings) (Bucket, error) {
	if err := validateLocation(l); err != nil {
		return nil, err
	}
	if driver == nil {
		return nil, drivers.MissingError{Driver: drivers.Buckets}
	}
	return driver.Open(l, s)
}

// CloseIdleConnections closes the connections that no request is using.
func CloseIdleConnections() {
	if driver != nil {
		driver.CloseIdleConnections()
	}
}
