################################################################################
#
# libedgesdk
#
################################################################################

# By default, the source is the checkout that holds this file, even if a
# firmware's tree links to its folder. The build needs little of it.
LIBEDGESDK_OWN_CHECKOUT := $(abspath $(dir $(realpath $(lastword $(MAKEFILE_LIST))))../../../..)
LIBEDGESDK_SITE = $(or $(call qstrip,$(BR2_PACKAGE_LIBEDGESDK_CHECKOUT)),$(LIBEDGESDK_OWN_CHECKOUT))
LIBEDGESDK_SITE_METHOD = local
LIBEDGESDK_OVERRIDE_SRCDIR_RSYNC_EXCLUSIONS = \
	--exclude='/native/build*' --include=/native --include=/examples \
	--include=/LICENSE --exclude='/*'
LIBEDGESDK_SUBDIR = native
LIBEDGESDK_LICENSE = Apache-2.0
LIBEDGESDK_LICENSE_FILES = LICENSE
LIBEDGESDK_INSTALL_STAGING = YES
LIBEDGESDK_CONF_OPTS = -DEDGE_BUILD_TESTS=OFF

ifeq ($(BR2_PACKAGE_LIBEDGESDK)$(BR_BUILDING),yy)
ifeq ($(wildcard $(LIBEDGESDK_SITE)/native/CMakeLists.txt),)
$(error $(LIBEDGESDK_SITE) is not a checkout of edgesdk; set BR2_PACKAGE_LIBEDGESDK_CHECKOUT)
endif
endif

ifeq ($(BR2_PACKAGE_LIBEDGESDK_OPENSSL),y)
LIBEDGESDK_DEPENDENCIES += openssl
LIBEDGESDK_CONF_OPTS += -DEDGE_CLIENT=openssl
else
LIBEDGESDK_DEPENDENCIES += mbedtls
LIBEDGESDK_CONF_OPTS += -DEDGE_CLIENT=mbedtls
endif

ifeq ($(BR2_PACKAGE_LIBEDGESDK_EXAMPLES),y)
define LIBEDGESDK_INSTALL_EXAMPLES
	$(INSTALL) -D -m 0755 -t $(TARGET_DIR)/usr/bin \
		$(LIBEDGESDK_BUILDDIR)/edge_detect $(LIBEDGESDK_BUILDDIR)/edge_camera
endef
LIBEDGESDK_POST_INSTALL_TARGET_HOOKS += LIBEDGESDK_INSTALL_EXAMPLES
endif

$(eval $(cmake-package))
