// Command olm validates an OLM bundle directory with the Operator Framework's validators, which
// `operator-sdk bundle validate` also runs. Warnings are printed, and errors fail the command.
package main

import (
	"fmt"
	"os"

	"github.com/operator-framework/api/pkg/manifests"
	"github.com/operator-framework/api/pkg/validation"
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: olm BUNDLE_DIRECTORY")
		os.Exit(2)
	}
	bundle, err := manifests.GetBundleFromDir(os.Args[1])
	if err != nil {
		fmt.Fprintln(os.Stderr, "cannot load the bundle:", err)
		os.Exit(1)
	}
	// The validator for multiple architectures is omitted, because it pulls the images.
	validators := validation.DefaultBundleValidators.WithValidators(
		validation.ObjectValidator,
		validation.OperatorHubV2Validator,
		validation.StandardCapabilitiesValidator,
		validation.StandardCategoriesValidator,
		validation.AlphaDeprecatedAPIsValidator,
		validation.GoodPracticesValidator,
	)
	failed := false
	for _, result := range validators.Validate(bundle.ObjectsToValidate()...) {
		for _, finding := range append(result.Errors, result.Warnings...) {
			fmt.Fprintln(os.Stderr, finding)
		}
		failed = failed || result.HasError()
	}
	if failed {
		os.Exit(1)
	}
	fmt.Printf("%s is valid\n", bundle.Name)
}
