include $(BR2_EXTERNAL_EDGESDK_PATH)/package/libedgesdk/libedgesdk.mk
