// Package stores tests the packages for Django and Node after their installation, with real nodes. It contains only
// tests.
package stores
